"""The search for a run's newest commit.

Within its layer, it may import `_rounds` and `schedule`.
"""
