"""Limits what piles up in a learner that is behind, or that sees no commits.

Within its layer, it may import `_blockages`, `_steering`, `learner_types`,
`messages`, `rules` and `schedule`.
"""
