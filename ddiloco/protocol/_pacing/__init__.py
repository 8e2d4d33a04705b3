"""Fits the pace of the rounds to the network.

Learners measure their synchronizations (`timing`), the syncer derives the pace
(`throttle`), and `wording` describes the result.

Within its layer, it may import `_interval`, `learner_types`, `messages`,
`rules` and `schedule`.
"""
