"""Changes to a running job's settings, H's warm-up, and the closing rounds.

Within its layer, it may import `_guard`, `_interval`, `_pacing`, `_rounds`,
`learner_types`, `messages`, `rules` and `syncer_types`.
"""
