"""Changes to the settings of a running job, and its closing rounds.

Within its layer, it may import `_interval`, `_pacing`, `_rounds`,
`learner_types`, `messages` and `rules`.
"""
