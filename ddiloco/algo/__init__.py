"""Pure arrays: fragments, codecs, the merge and the outer optimizer.

Nothing here reads a clock, draws a random number or touches a file: the same
arrays in give the same bits out, on any mesh of one backend.

`strategies` assigns tensors to fragments. If every tensor is in a layer, the
layers use all P fragments.

Codecs do not flatten a tensor whose rows divide into whole blocks. Flattening a
sharded tensor would gather it on every chip.

Scales have few enough bits for their product with any code to be exact, so no
compiler choice changes a decoded value.

An update's norm is computed from its codes, without decoding them. Updates are
added four at a time, because a pass of eight would be slower with few learners.

Merging a single update returns it unchanged, under every built-in rule, so that
one learner gets no extra rounding.
"""
