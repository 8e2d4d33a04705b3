"""Limits what piles up in a learner that is behind, or that sees no commits.

Within its layer, it may import `_steering`, `learner_types`, `messages`,
`rules` and `schedule`.
"""
