"""Finds and reads the stored event logs that a report needs.

Within its layer, it may import `_numbering`.
"""
