"""What can be done with an example. `words` are a part of its text."""

import dataclasses
import re
from collections.abc import Callable, Mapping

from tests.manual.examples import Example


@dataclasses.dataclass(frozen=True)
class Step:
  words: str


@dataclasses.dataclass(frozen=True)
class Listed(Step):
  """An example that cannot run here, or an indented line that is none."""

  reason: str


@dataclasses.dataclass(frozen=True)
class Elsewhere(Step):
  """An example that another page or a test, as `file::name`, runs."""

  place: str


@dataclasses.dataclass(frozen=True)
class Save(Step):
  """A block that the reader saves as a file."""

  file: str

  def perform(self, session, example):
    session.write(self.file, example.text)


@dataclasses.dataclass(frozen=True)
class Use(Step):
  """An example that the reader applies by hand, such as a diff."""

  apply: Callable  # takes the session and the example's text

  def perform(self, session, example):
    self.apply(session, example.text)


@dataclasses.dataclass(frozen=True)
class Run(Step):
  """A command that must succeed, or a block of Python."""

  # Flags that make it small. Those that the example has itself are left out.
  sizes: str = ""
  # Smaller numbers for printed ones, or functions that look them up.
  numbers: Mapping[str, float | Callable] = dataclasses.field(
    default_factory=dict
  )
  # What a fragment needs around it; {} stands for the example.
  within: str = "{}"
  prints: str = ""  # a regular expression
  codes: tuple[int, ...] = ()  # the exit codes, if not only 0

  def make_text(self, session, example):
    text = self.within.replace("{}", example.text)
    for printed, number in self.numbers.items():
      value = number(session) if callable(number) else number
      text = re.sub(find_number(printed), str(value), text)
    return add_sizes(text, self.sizes)

  def perform(self, session, example):
    text = self.make_text(session, example)
    if example.language == "python":
      output = session.execute(text)
    else:
      output = session.run(text, *self.codes)
    assert re.search(self.prints, output), f"no {self.prints!r} in\n{output}"


@dataclasses.dataclass(frozen=True)
class Start(Run):
  """A command that goes on in a terminal of its own, once it `prints`."""

  def perform(self, session, example):
    terminal = session.start(self.make_text(session, example))
    session.background.append(terminal)
    terminal.wait_for(
      repr(self.prints), lambda: re.search(self.prints, terminal.output)
    )


def find_number(printed: str) -> str:
  """A pattern for this number, also in `10s`, but not within another."""
  return rf"(?<![\w.-]){re.escape(printed)}(?=s?(?![\w.]))"


def add_sizes(command: str, sizes: str) -> str:
  """Adds the flags that the command lacks. The last of equal ones counts."""
  given = set(re.findall(r"--[\w.]+", command))
  flags = {flag.partition("=")[0]: flag for flag in sizes.split()}
  added = [flag for name, flag in flags.items() if name not in given]
  return " ".join([command, *added])


def pair(entries: list, examples: list[Example]) -> list[tuple]:
  """Gives each step its example, and each function between them None."""
  left, pairs = list(examples), []
  for entry in entries:
    if not isinstance(entry, Step):
      pairs.append((entry, None))
      continue
    assert any(entry.words in x.text for x in left), (
      f"No further example has the words {entry.words!r}. Change or remove "
      "that step in tests/manual/pages.py."
    )
    if entry.words not in left[0].text:
      break
    pairs.append((entry, left.pop(0)))
  assert not left, (
    f"The example in line {left[0].line} is neither run nor listed. Give it a "
    f"step in tests/manual/pages.py, in the page's order:\n{left[0].text}"
  )
  return pairs


def perform(pairs: list[tuple], session) -> None:
  """Goes through a page as its reader would."""
  for entry, example in pairs:
    if example is None:
      entry(session)
    elif not isinstance(entry, Listed | Elsewhere):
      entry.perform(session, example)
