"""Decides whether and when a launcher restarts a process.

`policy` is the pure rule, `progress` is how a process shows that it has done
useful work, and `loop` applies both to the command of a batch script.

Within its layer, it may import nothing.
"""
