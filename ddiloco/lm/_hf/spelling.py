"""Tells from a `tokenizer.json` how many bytes of text its tokens stand for.

SentencePiece writes a space as the bar U+2581. A bar in the text itself cannot
be told from that, so it counts as one byte too.
"""

import functools
import json
import re
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
  import tokenizers

_BAR = "\u2581"
_BAR_BYTES = [f"<0x{byte:02X}>" for byte in _BAR.encode()]
_SPACE_TO_BAR = {"type": "Replace", "pattern": {"String": " "}, "content": _BAR}
_BYTE_TOKEN = re.compile("<0x[0-9A-F]{2}>")
_LETTERS = (*range(0x801), *range(0x1000, 0x110000, 0x1000))
# Between them, they have every byte of UTF-8, and spaces in every position.
_PROBES = ("a", " a ", "a  b, c\n\n\td\r\n", "".join(map(chr, _LETTERS)))


class Spelling:
  """The way in which one tokenizer names pieces of text."""

  def __init__(self, tokenizer: "tokenizers.Tokenizer", definition: str):
    """Takes the library's tokenizer, and the JSON that it was made from."""
    parts = json.loads(definition)
    self._tokenizer, self._normalizer = tokenizer, parts.get("normalizer")
    self._added = tokenizer.get_added_tokens_decoder()
    # The decoder is optional, and has no say in what the tokens are.
    steps = str([self._normalizer, parts.get("pre_tokenizer")])
    self._is_byte_level = "ByteLevel" in steps
    has_bars = _BAR in steps
    self._drops_spaces = not (self._is_byte_level or has_bars)
    self._prefix = parts["model"].get("continuing_subword_prefix") or ""
    self._suffix = parts["model"].get("end_of_word_suffix") or ""
    self._is_by_word = parts["model"].get("type") == "WordLevel"
    ids = list(map(tokenizer.token_to_id, _BAR_BYTES))
    self._bar_ids = ids if has_bars and None not in ids else []

  def measure_token(self, token: int, name: str) -> int:
    """The bytes of a token. One space is assumed between two words."""
    if not self._is_byte_level and _BYTE_TOKEN.fullmatch(name):
      return 1
    text = name.removeprefix(self._prefix).removesuffix(self._suffix) or name
    if self._is_byte_level and token not in self._added:
      return len(text)  # Each character stands for one byte.
    is_whole = bool(self._prefix and text == name) or self._is_by_word
    ends_word = bool(self._suffix) and name.endswith(self._suffix)
    has_space = self._drops_spaces and (is_whole or ends_word)
    return len(text.replace(_BAR, " ").encode()) + has_space

  def count_excess(self, tokens: np.ndarray) -> np.ndarray:
    """How many bytes too many the sizes give each of `tokens[..., 1:]`.

    Without a token for the bar, a space takes three tokens of one byte each.
    """
    if not self._bar_ids:
      return np.zeros_like(tokens[..., 1:], np.int64)
    first, second, third = (tokens == i for i in self._bar_ids)
    is_space = second[..., :-1] & third[..., 1:]
    is_space[..., 1:] &= first[..., :-2]
    return 2 * is_space.astype(np.int64)

  @functools.cached_property
  def is_lossless(self) -> bool:
    """Whether the sizes of any text's tokens add up to the size of the text."""
    normalizer = self._normalizer or {"normalizers": []}
    steps = normalizer.get("normalizers", [normalizer])
    plain = [token for token in self._added.values() if not token.special]
    return (
      all(step == _SPACE_TO_BAR for step in steps)
      and not any(token.lstrip or token.rstrip for token in plain)
      and all(map(self._keeps_size, _PROBES))
    )

  def _keeps_size(self, text: str) -> bool:
    try:
      ids = self._tokenizer.encode(text, add_special_tokens=False).ids
    except Exception:  # The library raises no other kind for unknown letters.
      return False
    names = [self._tokenizer.id_to_token(i) or "" for i in ids]
    size = sum(map(self.measure_token, ids, names))
    excess = self.count_excess(np.array([-1, *ids])).sum()
    return bool(size - excess == len(text.encode()))


def get_spelling(tokenizer: object) -> Spelling | None:
  """That of a `TrainedTokenizer`. Any other's `token_bytes` are exact."""
  return getattr(tokenizer, "_spelling", None)
