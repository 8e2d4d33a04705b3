"""The records and rules by which islands evaluate the merged model.

A learner's anchors are the merged model, so it downloads nothing. It copies
them when they are exactly one commit's versions, and the result names that
commit. This is usually a few rounds after the evaluation became due.

- Time. The island evaluates one batch between two steps, and then only trains
  for 49 times as long as that took. So it spends at most 2% of its training
  time, and skips evaluations that would need more. Compilation and the initial
  loss are part of a learner's start.
- Failures. One island claims each evaluation. If its next batch is overdue by
  `live.dead_after_s`, another evaluates a newer commit instead. An error in the
  evaluation is logged, and training continues.
- The final loss. After its last checkpoint, every island evaluates the last
  commit, unless a result exists. If all of them die first, the launcher
  restarts them. `ddiloco local` waits for up to an hour, and `tpu_vm` for
  `--stall_minutes`. Any learner that you start on a finished run measures a
  missing final loss and exits.

Within its layer, it may import `learner_types`, `schedule` and `wire`.
"""
