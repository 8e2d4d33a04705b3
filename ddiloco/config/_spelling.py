"""Reads whole numbers and choices in the spellings that people type."""

import re
from collections.abc import Iterable
from fractions import Fraction

_SUFFIXES = {"": 0, "k": 3, "m": 6, "b": 9, "g": 9, "t": 12}  # powers of ten
# The digits are bounded, because an exponent can make a number huge.
_NUMBER = re.compile(
  r"([+-]?(?:\d{1,30}\.?\d{0,30}|\.\d{1,30})(?:e[+-]?\d{1,2})?) ?([kmbgt]?)",
  re.ASCII,
)
_GROUPED = re.compile(r"[+-]?[1-9]\d{0,2}(,\d{3})+")
_AMBIGUOUS = re.compile(r"[+-]?[1-9]\d{0,2}\.000")  # a thousand in German
_SYNONYMS = (("f32", "fp32", "float32"), ("bf16", "bfloat16"))


def whole_number(text: str) -> int:
  """The exact value of 1000, 1_000, 1,000, 1e3, 1000.0 or 1k; `ValueError`."""
  plain = text.strip().lower().replace("_", "")
  if _GROUPED.fullmatch(plain):
    plain = plain.replace(",", "")
  if _AMBIGUOUS.fullmatch(plain):
    raise ValueError(
      f"{text!r} is ambiguous. Write {plain[:-4]} or {plain.replace('.', '')}."
    )
  if match := _NUMBER.fullmatch(plain):
    value = Fraction(match[1]) * 10 ** _SUFFIXES[match[2]]
    if value.denominator == 1:
      return int(value)
  raise ValueError(
    f"{text[:40]!r} is not a whole number. Write one as 2500000, 2.5e6 or 2.5M."
  )


def choice(value: object, allowed: Iterable[str]) -> str | None:
  """The allowed name that a value spells in any letter case, or None."""
  if not isinstance(value, str):
    return None
  word = value.strip().lower()
  spellings = next((x for x in _SYNONYMS if word in x), (word,))
  return next((name for name in allowed if name.lower() in spellings), None)
