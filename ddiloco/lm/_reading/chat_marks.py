"""Recognizes what data sets say about a chat besides its roles and texts.

A reply stays in the conversation but is masked if it has `masked: true`, or 0
or false in `weight`, `loss`, `loss_weight`, `loss_scale`, `loss_mask`,
`step_loss_mask`, `train`, `training` or `trainable`.

Conversations are skipped and counted if they have a `function_call` instead of
`tool_calls`, no reply to train on, a fractional weight, or a mask on part of a
turn. So are those with images, video or audio: in a field such as `images`, in
a part of a turn, or as a tag such as `<image>` that begins or ends a line of a
question.
"""

import math
import re
from collections.abc import Mapping

# The key by which a turn that was read says that it is not trained on.
MASKED = "ddiloco_masked"
# Keys of a turn, each with the value that excludes the turn from the loss.
_EXCLUDING = {
  "weight": 0,
  "loss": 0,
  "loss_weight": 0,
  "loss_scale": 0,
  "loss_mask": 0,
  "step_loss_mask": 0,
  "train": 0,
  "training": 0,
  "trainable": 0,
  "masked": 1,
}
_RANGE_KEYS = "train_detail", "training_detail"  # list ranges of characters
KEYS = MASKED, *_EXCLUDING, *_RANGE_KEYS
_WORDS = {"true": 1, "yes": 1, "false": 0, "no": 0}
_MEDIA = "image|img|picture|photo|video|audio"
_MEDIA_FIELD = re.compile(
  rf"({_MEDIA})s?(_?(url|path|file|name|file_?name|bytes|base64|\d+)s?)?"
)
_MEDIA_TYPE = re.compile(_MEDIA)
# Amid other words, such a tag is more likely to be the subject of a question.
_PLACEHOLDER = re.compile(
  r"^\s*<\|?(image|video|audio)\|?>|<\|?(image|video|audio)\|?>\s*$"
  r"|<img>[^<>\n]+</img>",
  re.MULTILINE,
)
_NOTHING = "", "[]", "{}", "null", "none", "nan"  # as cells of a table say it


class Unsupported(Exception):
  """The kind of conversation whose marks a mask of turns cannot follow."""


def is_excluded(turn: Mapping[str, object]) -> bool:
  """Whether a turn is marked as not to be trained on; raises `Unsupported`."""
  if _is_marked(turn):
    return True
  content = turn.get("content")
  parts = content if isinstance(content, list) else []
  marks = {_is_marked(x) for x in parts if isinstance(x, Mapping)}
  if len(marks) > 1 or any(turn.get(key) for key in _RANGE_KEYS):
    raise Unsupported("conversations that exclude only a part of a turn")
  return True in marks


def _is_marked(turn: Mapping[str, object]) -> bool:
  is_marked = False
  for key, value in turn.items():
    name = str(key).strip().casefold()
    if name in _EXCLUDING and not is_empty(value):
      if (number := _to_number(value)) not in (0, 1):
        raise Unsupported(
          f"conversations with a turn whose {name} is neither 0 nor 1"
        )
      is_marked |= number == _EXCLUDING[name]
  return is_marked


def _to_number(value: object) -> object:
  if not isinstance(value, str):
    return value
  try:
    return float(value)
  except ValueError:
    return _WORDS.get(value.strip().casefold())


def is_media_field(name: object) -> bool:
  """Whether a field of this name holds images, video or audio."""
  return bool(_MEDIA_FIELD.fullmatch(str(name).strip().casefold()))


def has_media(fields: Mapping[str, object]) -> bool:
  """Whether a row, a turn or a part of a turn refers to such media."""
  kind = fields.get("type")
  if "text" in fields and isinstance(kind, str) and _MEDIA_TYPE.search(kind):
    return True  # A table gives every part a text, if only an empty one.
  values = (x for name, x in fields.items() if is_media_field(name))
  return any(not (is_empty(x) or _is_zero(x)) for x in values)


def _is_zero(value: object) -> bool:
  """Whether a count or a flag says that there are no media."""
  return isinstance(value, int | float | str) and _to_number(value) == 0


def has_placeholder(text: str) -> bool:
  """Whether a text has a tag that stands for an image, a video or a sound."""
  return "<" in text and bool(_PLACEHOLDER.search(text))


def is_empty(value: object) -> bool:
  """Whether a value holds nothing, also as a cell of a table spells it."""
  if isinstance(value, Mapping):
    return all(map(is_empty, value.values()))
  if isinstance(value, list):
    return all(map(is_empty, value))
  if isinstance(value, str):
    return value.strip().casefold() in _NOTHING
  if isinstance(value, bytes):
    return not value
  return value is None or isinstance(value, float) and math.isnan(value)
