"""The parts of a train step that bound its memory and its communication.

They are the cross entropy of a large vocabulary, gradient accumulation, and
Muon on sharded parameters.

Within its layer, it may import `_tokens` and `model`.
"""
