"""Acts on the health of a process or a run.

`patrol` ends a process that is stuck, `guard` extends that to start-up and to
native code, `problems` finds what is wrong with a run, `losses` follows its
losses, and `alerts` tells a user's command.

Within its layer, it may import `_activity`, `_restarts` and `log`.
"""
