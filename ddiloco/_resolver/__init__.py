"""Decides what a config means. Begin with `resolver.resolve`.

Flags, files, variants, `join`, `compare`, studies and resumes only collect keys
for it.
"""
