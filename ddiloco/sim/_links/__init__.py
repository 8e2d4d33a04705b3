"""Simulated network links, which charge for bytes and requests.

`sim.delay_s` is every process's one-way latency to the store, and
`sim.distance_s` is added to it for learners. The size of a transfer matters
only if one of the keys for rates is set, or `sim.page_s`. Transfers then have
the same parts, priorities and deadlines as in a live run.

Without arrays, fragments are grouped into rounds only if two of their true
updates fit into one. Such a round may then exceed the limit on its bytes.

In `links.json`, rounds per step and the merged share cover the time from H
rounds after the start to the end, faults included. They leave out the final
merge of all fragments.

Within its layer, it may import `clock`.
"""
