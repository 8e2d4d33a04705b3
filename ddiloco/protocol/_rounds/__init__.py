"""Says which global steps are rounds, and which fragments each one merges.

The schedule makes every fragment due once in H global steps, and that step is
the number of its version. Near the store, each such step is a round of its own.
Where rounds would follow each other faster than the store is worth, the syncer
groups consecutive steps into one round, which has the number of the last one.
A learner then sends one update for all of them, and the syncer writes one
commit. Versions keep their numbers and their keys.

Each commit announces the rounds of the next interval (`announced`), and the
syncer only ever appends to that list (`planning`). So a round never changes
once a learner may have sent an update for it, and two syncers always compete
for the same commit. No round reaches across a quarter of an interval
(`quarters`), so the commits there exist in every run, and a search finds them.

Within its layer, it may import `_interval`, `messages`, `rules` and `schedule`.
"""
