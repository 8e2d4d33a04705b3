"""How the decoder maps to the model families of `transformers`.

Each family has a file that defines its `base.Family` and `base.Conversion`, and
is listed in `registry`. `config_file` and `tensor_files` refuse whatever a
family does not use, unless it is `irrelevant`. Nothing here needs JAX.

Tests scale released configs down and give them random weights. In float32, the
logits and the loss then agree with `transformers` within 1e-4, and the
gradients agree too. Token IDs, loss masks and stop tokens agree for small
tokenizers that imitate each family's. So do the losses of 20 steps of a tiny
Llama on packed chats, within 1e-4 of PyTorch's AdamW
(`tests/lm/finetuning/standard_test.py`).

It also owns the public module `families`.

Within its layer, it may import `_hf` and `_tensors`.
"""
