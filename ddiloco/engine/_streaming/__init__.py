"""Moves arrays between devices and bytes, in blocks of bounded size.

It also owns the public modules `learner_bytes` and `placing`.

Within its layer, it may import `_interfaces`, `_objects`, `ports` and
`records`.
"""
