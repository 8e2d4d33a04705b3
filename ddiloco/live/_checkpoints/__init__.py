"""A learner's Orbax checkpoints.

Training continues during a write, which reads from a copy of the state on the
devices. If a write takes more than 5 s, the learner skips checkpoints so that
writing takes at most `live.checkpoint_share` (10%) of its time. A learner that
stops cleanly writes a last checkpoint in any case, unless it has diverged. Two
checkpoints are kept. If the newest is damaged, the learner uses the other, and
its next save deletes the damaged one.

Only the newest checkpoint waits behind one that is being written. A queue would
fill the memory and delay shutdown.

It also owns the public module `checkpoint`.

Within its layer, it may import `_distributed` and `log`.
"""
