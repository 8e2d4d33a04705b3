"""What shows whether training is sound: losses, updates and faulty learners.

If the model has ended clearly worse than it once was, a summary says that
first. The next warnings name faulty learners and the cause, even if the fault
has passed. A loss that was above the other learners' for less than an interval
or eight rounds is left out. The last ones judge the held-out loss. With fewer
than two evaluations they judge each learner's training loss instead, in medians
of at least eight steps.

Within its layer, it may import `_numbering`, `charts` and `run`.
"""
