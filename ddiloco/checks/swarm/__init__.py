"""Simulated runs under random faults, and what each of them must satisfy.

Besides running a fault script, the swarm steers and restores a run, damages its
objects and gives its learners defects.

Besides the first five checks of docs/chaos.md, a seed requires the following.

- A process's open downloads, held updates and open jobs stay bounded.
- After the faults, every capable learner is merged from a version that was made
  after them. A learner is capable if it can download a version, take two steps
  and upload the result within an interval. Its steps must also be shorter than
  the time between snapshots.
- Over two intervals after the faults, such a learner loses no more in each than
  one of its own steps, a grace window and the time that the pace allows a
  synchronization. With the default H and tau, 82% of its work must be merged.
  Runs with their own rule for closing rounds are exempt.
- No sound learner is dismissed or refused as an outlier. Its updates are scaled
  down only after a change of a learning rate that it does not report.
- While only one island is faulty and the rate is not steered, an update that is
  100,000 times too large is refused. A strict guard must scale down or refuse
  one of 1,000 times. If the defect lasts, raises the reported loss and the
  others make a quorum, the island is excluded.
- If only one fragment's updates fail, commits go on. A capable learner whose
  fault lasts ends and names the tensor, and one that a version cures does not
  end.
- A standby or a restart replaces a stuck process, and every process exits when
  the run ends.
- No sample is dealt twice, unless it was borrowed or taken back from a learner.
- Every step of a loop that leaves is merged once, and the final model has all
  merged steps and no refused ones; see `leaving`.
- A rule for closing rounds keeps its state across restarts and take-overs, so
  it counts each round exactly once.

`tests/sim/mutants.py` has deliberately broken versions of the protocol, and a
test requires the swarm to find each of them.
"""
