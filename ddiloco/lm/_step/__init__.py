"""The parts of a train step that bound its memory, communication and errors.

They are the cross entropy of a large vocabulary, gradient accumulation, Muon on
sharded parameters, the sharding of preconditioners, and the skipping of bad
gradients.

Within its layer, it may import `_tokens` and `model`.
"""
