"""The exchange on a real store: requests, retries and values in parts.

It also owns the public modules `exchange`, `store_check`, `store_errors` and
`stores`.

Within its layer, it may import `_activity` and `log`.
"""
