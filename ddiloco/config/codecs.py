"""The names of the codecs, and which of them have which options."""

NONE = "none"
TWO_BITS = "asym2"
_SCALED = ("int8", "int4", "e3m0", TWO_BITS, "int2", "sign1", "topk")
NAMES = ("f32", "bf16", *_SCALED)
USERS = {
  "block_size": _SCALED,
  "scale": _SCALED,
  "rounding": ("bf16", "int8", "int4", "e3m0", "int2"),
  "topk_fraction": ("topk",),
  "warmup_merges": (TWO_BITS,),
}


def uses(codec: str, option: str) -> bool:
  """Whether a codec has that option."""
  return codec in USERS[option]


def blocked(codec: str) -> bool:
  """Whether a codec cuts tensors into blocks."""
  return uses(codec, "block_size")
