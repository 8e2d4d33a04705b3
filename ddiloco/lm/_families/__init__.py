"""How the decoder maps to the model families of `transformers`.

Each family has a file that defines its `base.Family`, and is listed in
`families.FAMILIES`. Nothing here needs JAX.

It also owns the public module `families`.

Within its layer, it may import `_hf` and `_tensors`.
"""
