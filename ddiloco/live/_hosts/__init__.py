"""The communication between the processes of one learner.

It also owns the public modules `island` and `led`.

Within its layer, it may import `_activity`, `_checkpoints`, `_distributed`,
`_launcher` and `log`.
"""
