"""Tells a process that works slowly from one that hangs.

`meter` reads the kernel's counters, `patience` is a deadline that progress
resets, and `sentinel` is a small process that applies both to its parent.
`signs` collects the evidence of progress inside a process. These modules use
only the standard library, because the sentinel starts without site-packages.

A process is idle during 30 s in which it and its children use under 2% of a
core in each thread, read and write under 64 KiB, and grow by under 1 MiB. It is
not idle while it waits for a file lock, or while another host of its island
works. So tokenizing, compiling and downloading at start-up may take any time,
and an endless loop that computes there is reported but not ended.

`ddiloco learner` and `syncer` each start a small sentinel process, which
measures this. If native code holds the global lock, the sentinel logs the
stacks and sends SIGKILL. A container's first process ignores that signal, and
exits with 57 instead. The sentinel needs Linux's `/proc`; without it, start-up
and native code have no deadline.

A user's loop has no sentinel. The evaluator has no deadline during the run.
Afterwards, the launcher stops it once it has been idle for 5 minutes, or longer
for a large model. On Ray, only its results count as work.

Within its layer, it may import nothing.
"""
