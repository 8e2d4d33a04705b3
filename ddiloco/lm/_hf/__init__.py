"""Hugging Face's formats: checkpoints, tokenizers, chats and the hub.

It also owns the public modules `tokenizer` and `weights`.

Within its layer, it may import nothing else.
"""
