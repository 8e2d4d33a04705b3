"""The stored objects that hold arrays: updates, outer steps and states.

Within its layer, it may import `_interfaces`, `_overlap` and `ports`.
"""
