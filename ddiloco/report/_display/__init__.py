"""The progress of a run, as every launcher shows it.

`line` formats it, `losses` finds its two losses, `time_left` estimates the real
time to its end, and `screen` draws it on a terminal.

Within its layer, it may import `_terminal`, `_units`, `formats` and `workdir`.
"""
