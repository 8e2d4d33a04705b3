"""The protocol as pure state machines: no clock, arrays, randomness or I/O.

docs/explanation/code_map.md says in which order to read them.

H changes if it is steered, and during the warm-up, on whose H `course` decides.
`pace` converts between global steps and time, and `numbering` between global
steps and the rounds that users count. `rounds` says which global steps are
rounds, and `evaluation` when and how islands evaluate the merged model.

The pace of the rounds is fitted to the network. Learners measure their
synchronizations (`timing`), and the syncer derives the pace (`throttle`).
`cores` says what a syncer needs if its own computing sets that pace.

A learner predicts the last step boundary from which an update will still be
merged. It uses three values:

- The pace of the rounds, which every commit records.
- Its own step time.
- Its round-trip time. This is the time from sending an update to seeing the
  commit, minus the time that the update waited for the round to close. The
  commit records that wait.

If no round seems reachable, the round-trip estimate falls until the learner
tries again. The result depends on the learner's speed and its link:

- A learner that is as fast as the others and near the store sends one update
  per step, and loses about 1 + round trip / step time of every H steps.
- A learner that is 2.5 times slower sends two or three updates at once, for all
  rounds that close before its next boundary.
- A learner that is far from the store sends further ahead, by up to H global
  steps, and skips rounds that it cannot reach.
- A learner that is on a slow uplink limits its concurrent uploads, because a
  queue would make every update late. The fragment that has waited longest goes
  first.

Commits tell each learner how long its update waited. A learner cannot otherwise
separate the syncer's time from its own delay, and one that is never late would
never learn that it is early.

A late update sets a lower bound on the round-trip estimate. If each one added
to the estimate instead, many updates in flight would raise it until no round
seemed reachable.

Learners aim an eighth of a step later than is safe, because the grace window
covers that. A quarter of a step loses tokens with many learners.

The syncer reads every new update for rounds up to H global steps ahead. After a
late round, the following ones catch up by at most two global steps or two grace
windows. Rounds are timed from when they were due. Timed from the last close,
every grace window would delay all later rounds.

If a synchronization takes more than tau inner steps, the grace window is at
least gamma / 3 of it, because arrival times then vary by several steps. A round
whose updates hold more than four intervals of steps, as after an outage, may
wait for gamma / 4 of the time between two rounds.

The times in the formula of the grace window (docs/protocol.md) are exponential
moving averages with decay 0.9. A step counts as at most four times the average,
so one pause hardly changes the pace. The averages of xi_sync, of the commit
time and of the round trip clip outliers, so that an outage does not slow the
run afterwards. A sample counts as at most 2 (average + one step), and the new
average is at most twice the sample plus one step. If steps are kept, a distant
learner's averages fall faster at first (`timing.follow`).
"""
