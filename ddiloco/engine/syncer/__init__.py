"""The syncer: its arrays, its stored state, its start and its take-over.

A syncer that starts continues from the newest commit and deletes leftovers that
no commit needs. A syncer renews its lease only while it handles events and its
merges finish. If either, or its start-up, is late, it writes the cause into the
lease and stops renewing. It rewrites a lease that is deleted or damaged. A
syncer that finds such a lease waits for `live.lease_s`, and takes an epoch
above every one that has left an event log or a version.

With S shards, a shard creates its commit after it has seen the previous one,
which also tells it the learners' progress. While the run is throttled, a shard
also times its next round from that commit. Shard 0 takes the snapshots. A
standby takes whichever lease becomes free first. The k-th process of shard s
has the epoch (k - 1) S + s + 1, which is part of its objects' names.

In a model of 64 MiB or more, each version has a memory mapping of its own
(`buffer_pool`). A core takes one block at a time through the outer step
(`merging`). A block is a layer of a stack, or about a million values. With
outer Adam, stochastic rounding, or a user's outer optimizer or downlink codec,
the outer step takes the whole fragment at once. It then needs a temporary copy
of the fragment's state, and one thread copies the result.
"""
