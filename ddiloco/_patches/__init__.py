"""All changes to the behaviour of ml_collections and absl.

Each keeps a released promise: an assignment wins over the recipe even if its
value is the default (`assignments`), and flags take values as people type them
(`flag_parsers`).
"""
