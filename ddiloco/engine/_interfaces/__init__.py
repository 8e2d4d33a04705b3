"""The typed interfaces between the engine, the store and the arrays.

Within its layer, it may import `_overlap` and `ports`.
"""
