"""The released formats of a stored run, and the conversions between them.

Within its layer, it may import nothing else.
"""
