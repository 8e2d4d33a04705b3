"""Counts the chats that a template cannot show, or shows only in part.

That is known only once they are encoded. While a stream is written, its remarks
are kept in NAME.remarks, so that an interrupted `prepare` loses none.
"""

import collections
import contextlib
import pathlib
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import msgspec

from ddiloco.lm._hf.chat import Chat
from ddiloco.lm._reading.summary import Note, Skip, Summary
from ddiloco.lm.documents import Document, Survey


class Remark(NamedTuple):
  """What happened to one chat; see `Chat`."""

  number: int  # of the document in its stream
  name: str
  num_bytes: int
  unused: tuple[str, ...]
  refusal: str
  untrained_replies: int = 0


def make_remarks(
  batch: Sequence[Document], chats: Sequence[Chat], first: int = 0
) -> Iterator[Remark]:
  """The remarks on documents. `chats` is empty if they are plain texts."""
  for i, chat in enumerate(chats):
    facts = chat.unused, chat.refusal, chat.untrained_replies
    if any(facts):
      yield Remark(first + i, batch[i].name, len(batch[i].text), *facts)


class Log(contextlib.ExitStack):
  """The remarks of a stream that is being written."""

  def __init__(self, folder: pathlib.Path, stream: str, first: int) -> None:
    """The next document has the number `first`."""
    super().__init__()
    self._file = self.enter_context(open(folder / f"{stream}.remarks", "ab"))
    self._file.write(b"\n")  # The last line may be incomplete.
    self._next = first

  def add(self, batch: Sequence[Document], chats: Sequence[Chat]) -> None:
    """Takes the stream's next documents."""
    for remark in make_remarks(batch, chats, self._next):
      self._file.write(msgspec.json.encode(remark) + b"\n")
    self._file.flush()
    self._next += len(batch)


def _read(path: pathlib.Path) -> Iterator[Remark]:
  """Each remark once, although documents are encoded again after a stop."""
  last = -1
  with open(path, "rb") as file:
    for line in file:
      try:
        remark = msgspec.json.decode(line, type=Remark)
      except msgspec.DecodeError:
        continue
      if remark.number > last:
        last = remark.number
        yield remark


def add_to_summary(folder: pathlib.Path, survey: Survey) -> None:
  """Corrects a survey's summary by the remarks of the finished streams."""
  summary, plan = survey.summary, survey.plan
  assert summary is not None and plan is not None

  def read_all() -> Iterator[Remark]:
    for stream in ("train", "heldout"):
      for remark in _read(folder / f"{stream}.remarks"):
        if remark.refusal:
          summary.remove_chat(remark.num_bytes, is_train=stream == "train")
        yield remark._replace(name=plan.source.relative(remark.name))

  record(read_all(), summary)


def record(remarks: Iterable[Remark], summary: Summary) -> None:
  """Counts the skipped chats, and warns of the text that is not used."""
  counts, examples = collections.Counter[str](), dict[str, str]()
  untrained, first = 0, ""
  for remark in remarks:
    if remark.untrained_replies:
      untrained += remark.untrained_replies
      first = first or remark.name
    if remark.refusal:
      summary.record(Skip("documents", remark.refusal, remark.name))
    for field in remark.unused:
      counts[field] += 1
      examples.setdefault(field, remark.name)
  if untrained:
    note = (
      f"No word of {untrained:,} of the replies is trained on, first in {first}"
      ", because the chat template prints none. Look at them with ddiloco "
      "prepare --show, and correct them or use another template."
    )
    summary.record(Note(note))
  for field, count in counts.most_common():
    note = (
      f"The chat template leaves out text of {field[:60]!r} in {count:,} of "
      f"the conversations, first in {examples[field]}. If the model should see "
      "it, move it to a field that the template prints, or use another "
      "template."
    )
    summary.record(Note(note))
