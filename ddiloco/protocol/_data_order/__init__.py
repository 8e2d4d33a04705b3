"""The shared data order: claimed ranges, positions and coverage.

Within its layer, it may import `messages` and `wire`.
"""
