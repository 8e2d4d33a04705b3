"""A run's data: its record, and the learners' claims on the shared order.

Within its layer, it may import `_interfaces`, `_run`, `_user_code`,
`ports` and `records`.
"""
