"""What all roles do with a run: find it, follow it and log their events.

It also owns the public modules `actor`, `startup` and `telemetry`.

Within its layer, it may import `_interfaces`, `_objects`, `_progress`,
`_streaming`, `_user_code`, `ports`, `records` and `version`.
"""
