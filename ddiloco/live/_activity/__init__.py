"""Tells a process that works slowly from one that hangs.

`meter` reads the kernel's counters, `patience` is a deadline that progress
resets, and `sentinel` is a small process that applies both to its parent.
`signs` collects the evidence of progress inside a process. These modules use
only the standard library, because the sentinel starts without site-packages.

Within its layer, it may import nothing.
"""
