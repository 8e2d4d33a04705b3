"""Decides whether and when a launcher restarts a process.

`policy` is the pure rule, `progress` is how a process shows that it has done
useful work, and `loop` applies both to the command of a batch script.

Only progress resets the count of restarts, because a process can compile for
minutes and then crash, every time. Users' Slurm scripts name
`ddiloco.live._restarts.loop`, so that path must stay.

Within its layer, it may import nothing.
"""
