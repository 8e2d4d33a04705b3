"""Finds where a template puts tool calls and reasoning, and what it leaves out.

Such a turn is rendered as the end of its chat, and compared with the prompt
from which a model would generate it. The difference is the model's own text. A
mark then shows where that text stands in the whole chat.

The template gets every field of a turn, such as `reasoning_content` and
`tool_calls`, and the row's `tools`, `documents`, `enable_thinking` and
`chat_template_kwargs`. Tools and arguments that are JSON text are parsed first.
Conversations with tool calls that it refuses or ignores are skipped and
counted. If the tokenizer has several named templates, `default` is used.
"""

import json
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple, Protocol

Turn = Mapping[str, Any]  # JSON values, among them a role and a content
Turns = Sequence[Turn]

# The key of a chat's first turn that holds further variables for the template,
# such as its tools.
VARIABLES = "ddiloco_variables"
CALLS = "tool_calls"
_REASONING = "reasoning_content", "reasoning", "thinking"
_NOT_TEXT = "role", "id", "tool_call_id", "type", VARIABLES
# Templates may trim lines, and rewrite tags such as <think>.
_BETWEEN_PIECES = re.compile(r"<[^<>\n]*>|\n")


class Render(Protocol):
  """Renders chats with a template."""

  def __call__(
    self, chats: Sequence[Turns], *, reply: bool = False
  ) -> list[str]:
    """With `reply`, each text ends with the generation prompt."""


class Generated(NamedTuple):
  """The characters of a rendered chat that a model generates in one turn."""

  start: int
  end: int
  is_whole: bool  # Otherwise the template has dropped the turn's beginning.


def has_calls(turns: Turns) -> bool:
  """Whether any turn calls a tool."""
  return any(turn.get(CALLS) for turn in turns)


def shows_reasoning(turn: Turn, text: str) -> bool:
  """Whether a rendered chat has the reasoning of this turn."""
  values = (turn.get(key) for key in _REASONING)
  return any(x and isinstance(x, str) and _shows(text, x) for x in values)


def locate(
  render: Render, turns: Turns, index: int, text: str, marks: Sequence[str]
) -> Generated | None:
  """Finds a turn in the `text` of its chat; None if that is not possible.

  `marks` are two characters that the text does not contain.
  """
  if not index:
    return None
  origin, anchor = marks
  turn = _mark(turns[index], anchor)
  # Gemma 4 may keep a tool's response in the turn that calls it.
  own = {key: x for key, x in turn.items() if key != "tool_responses"}
  before = [*turns[: index - 1], _mark(turns[index - 1], origin)]
  (prompt,) = render([before], reply=True)
  alone, whole = render(
    [[*before, own], [*turns[:index], turn, *turns[index + 1 :]]]
  )
  if origin in prompt and origin in alone:  # What precedes it may have moved.
    prompt, alone = prompt.partition(origin)[2], alone.partition(origin)[2]
  head, found, tail = alone[_count_common(prompt, alone) :].partition(anchor)
  if not found or anchor not in whole or whole.replace(anchor, "") != text:
    return None
  position = whole.index(anchor)
  tail = tail.replace(anchor, "").rstrip()
  end = position + _count_common(tail, text[position:])
  if end - position < len(tail) and turn.get(CALLS):
    # Gemma 4 moves the turn's words behind the response to its call.
    (wordless,) = render([[*before, own | {"content": ""}]])
    tail = wordless.partition(anchor)[2].rstrip()
    end = max(end, position + _count_common(tail, text[position:]))
  start = position - _count_common(head[::-1], text[:position][::-1])
  if position - start == len(head):
    return Generated(start, end, True)
  return Generated(position - len(text[start:position].lstrip()), end, False)


def _count_common(one: str, other: str) -> int:
  return len(os.path.commonprefix([one, other]))


def _mark(turn: Turn, mark: str) -> Turn:
  """Puts a mark after the name of a turn's last call, or after its words."""
  match turn.get(CALLS):
    case [*others, {"function": {"name": str(name)} as function} as call]:
      last = {**call, "function": {**function, "name": name + mark}}
      return {**turn, CALLS: [*others, last]}
    case [*others, {"name": str(name)} as call]:
      return {**turn, CALLS: [*others, {**call, "name": name + mark}]}
  content = turn["content"]
  end = len(content.rstrip())
  return {**turn, "content": content[:end] + mark + content[end:]}


def list_unused(turns: Turns, source: str, text: str) -> tuple[str, ...]:
  """The fields with text that the template `source` did not put in `text`."""
  unused = set()
  for name, value in turns[0].get(VARIABLES, {}).items() if turns else ():
    if name not in source and any(_walk_strings(value)):
      unused.add(name)
  for turn in turns:
    for name, value in turn.items():
      if name in _NOT_TEXT or (name, turn["role"]) == ("name", "tool"):
        continue
      is_missing = isinstance(value, str) and not _shows(text, value)
      if is_missing or (name not in source and any(_walk_strings(value))):
        unused.add(name)
  return tuple(sorted(unused))


def _shows(text: str, value: str) -> bool:
  if value.strip() in text or json.dumps(value, ensure_ascii=False) in text:
    return True
  return all(piece.strip() in text for piece in _BETWEEN_PIECES.split(value))


def _walk_strings(value: object) -> Iterator[str]:
  if isinstance(value, str):
    yield value.strip()
  elif isinstance(value, Mapping | list):
    for entry in value.values() if isinstance(value, Mapping) else value:
      yield from _walk_strings(entry)
