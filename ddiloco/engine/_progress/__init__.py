"""Tells whether a process and its run make progress.

`watchdog` finds work that hangs, `silence` says why commits have stopped,
`idling` slows polls down meanwhile, `vitals` is what a learner's heartbeat
reports, and `callbacks` keeps a user's function from blocking the process.

Within its layer, it may import `_interfaces` and `ports`.
"""
