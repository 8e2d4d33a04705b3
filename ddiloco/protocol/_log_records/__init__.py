"""Event logs: their records, their compacted packs and running totals.

It also owns the public module `tape`.

Within its layer, it may import `_guard`, `_verdict`, `keys`, `learner_options`,
`learner_types`, `ledger`, `messages`, `rules`, `syncer_types` and `wire`.
"""
