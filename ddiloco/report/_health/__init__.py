"""What shows whether training is sound: losses, updates and faulty learners.

A report's first warnings name faulty learners and the cause, even if the fault
has passed. A loss that was above the other learners' for less than an interval
or eight rounds is left out. The next ones judge the held-out loss. With fewer
than two evaluations they judge each learner's training loss instead, in medians
of at least eight steps.

Within its layer, it may import `charts` and `run`.
"""
