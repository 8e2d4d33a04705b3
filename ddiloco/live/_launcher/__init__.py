"""Starts, watches and restarts the processes of a run.

The launcher starts the syncer and one learner first. The other learners then
find their programs in the compilation cache.

It also owns the public modules `accelerators`, `children`, `cluster`,
`compiled`, `console`, `doctor`, `faults`, `supervisor` and `warm`.

Within its layer, it may import `_activity`, `_monitoring`, `_restarts`,
`_stored_run`, `_store` and `log`.
"""
