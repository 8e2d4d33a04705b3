"""Opens folders and buckets with TensorStore, and explains their errors.

The exchange, token folders and a launch's staging folder all go through it.

Within its layer, it may import `ports`.
"""
