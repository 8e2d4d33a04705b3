"""What all benchmarks share: their command, their results and their page."""

import ast
import json
import pathlib
import platform
import re
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple, Self

from absl import app, flags

from ddiloco.engine.version import code_version
from ddiloco.live.run.resolving import cores
from ddiloco.report import folders
from experiments._runner.tables import table

OUTPUT = flags.DEFINE_string("output", "", "File for the results, as JSON.")
PUBLISH = flags.DEFINE_bool(
  "publish", False, "Store the results in the checkout, and update the page."
)
HERE = pathlib.Path(__file__).parent
# The order of the page's first sections.
_FIRST = "accelerator", "peer_hosts", "large_host", "peers", "cores"
_BASELINE = re.compile(r"baseline|\brelease \d")


class Target(NamedTuple):
  """A measured value and its bound."""

  name: str
  value: float
  at_least: float | None = None
  at_most: float | None = None

  def row(self) -> tuple[str, ...]:
    """Its line of a table."""
    bound, met = "", None
    if self.at_least is not None:
      bound, met = f"≥ {shown(self.at_least)}", self.value >= self.at_least
    if self.at_most is not None:
      bound, met = f"≤ {shown(self.at_most)}", self.value <= self.at_most
    verdict = {True: "met", False: "**missed**", None: ""}[met]
    return self.name, shown(self.value), bound, verdict


class TitledTarget(Target):
  """A target whose title is shown in place of `name`, its key in the JSON."""

  title: str = ""

  def __new__(cls, *args: Any, title: str = "", **fields: Any) -> Self:
    """Takes the fields of a `Target`. The title is not part of the tuple."""
    target = super().__new__(cls, *args, **fields)
    target.title = title
    return target


class Label(NamedTuple):
  """A cell that names a row or column of a table."""

  key: str  # in the JSON results; stable, so that programs can look it up
  title: str  # on the page


Table = list[list[Any]]  # the first row is its head
Measure = Callable[[pathlib.Path], Iterable[Target | Table]]


def shown(value: Any) -> str:
  """A number in as few digits as tell something."""
  if value is None or isinstance(value, str):
    return value or ""
  digits = 4 if 1 < value < 1.1 else 3
  return f"{value:,.0f}" if value >= 100 else f"{value:.{digits}g}"


def median_s(job: Callable[[], Any], times: int = 7) -> float:
  """How long a job takes, its first time left out."""
  seconds = []
  for _ in range(times + 1):
    begun_s = time.perf_counter()
    job()
    seconds.append(time.perf_counter() - begun_s)
  return statistics.median(seconds[1:])


def _collect(measured: Iterable[Target | Table]) -> dict[str, Any]:
  """The results as they are stored: figures by key, and the keys' titles.

  Tables with the same head become one.
  """
  targets, tables, titles = [], [], {}
  for item in measured:
    if isinstance(item, Target):
      if isinstance(item, TitledTarget) and item.title:
        titles[item.name] = item.title
      targets.append(item._asdict())
    else:
      titles.update(x for row in item for x in row if isinstance(x, Label))
      head, *rows = (
        [x.key if isinstance(x, Label) else x for x in row] for row in item
      )
      if not any(x[0] == head for x in tables):
        tables.append([head])
      next(x for x in tables if x[0] == head).extend(rows)
  return {"targets": targets, "tables": tables, "titles": titles}


def text(results: dict[str, Any]) -> str:
  """The tables of a benchmark's results."""
  return _tabulate(results, ("", "measured", "target", "verdict"))


def _tabulate(results: dict[str, Any], columns: tuple[str, ...]) -> str:
  tables = list(results["tables"])
  if rows := [Target(**target).row() for target in results["targets"]]:
    tables.append([columns, *(row[: len(columns)] for row in rows)])
  titles = results.get("titles", {})
  shown_tables = (
    [[shown(titles.get(cell, cell)) for cell in row] for row in x]
    for x in tables
  )
  return "\n".join(table(head, rows) for head, *rows in shown_tables)


def _drop_baseline(results: dict[str, Any]) -> dict[str, Any]:
  """The results without the rows that compare them with an earlier release."""
  targets = [x for x in results["targets"] if not _BASELINE.search(x["name"])]
  tables = [
    [row for row in rows if not _BASELINE.search(str(row[0]))]
    for rows in results["tables"]
  ]
  return results | {"targets": targets, "tables": tables}


def _describe_results(path: pathlib.Path) -> str:
  """The tables of a results file, and where they were measured."""
  results = _drop_baseline(json.loads(path.read_text("utf-8")))
  where = f" on {results['machine']}" if "machine" in results else ""
  return (
    f"{_tabulate(results, ('', 'measured'))}\n"
    f"Measured with version `{results['code_version']}`{where} "
    f"([raw results](results/{path.name})).\n\n"
  )


def page() -> str:
  """The page of all published results, each below its module's docstring."""
  parts = [
    "# Speed\n\n"
    "Unless a table names a GPU, these figures are from two logical CPUs. The "
    "machines\nare shared, so times differ by up to a quarter between runs.\n\n"
    "Each section names the machine and the version of the code. The\n"
    "[glossary](../../docs/explanation/glossary.md) explains the terms.\n"
  ]
  files: dict[str, list[pathlib.Path]] = {name: [] for name in _FIRST}
  for path in HERE.glob("results/*.json"):
    files.setdefault(path.name.partition(".")[0], []).append(path)
  for name in *_FIRST, *sorted(files.keys() - {*_FIRST}):
    source = (HERE / f"{name}.py").read_text("utf-8")
    about = ast.get_docstring(ast.parse(source))
    about = re.sub(r"\n  (?=python |pip )", "\n    ", about)
    title, _, method = about.partition("\n\n")
    figures = "".join(map(_describe_results, sorted(files[name])))
    figures = figures or "No results have been published.\n\n"
    parts.append(
      f"## {name}\n\n{title}\n\n{figures}Method:\n\n{method}\n"
    )
  return "\n".join(parts)


def _describe_machine() -> str:
  """The number and the model of this process's processors."""
  info = pathlib.Path("/proc/cpuinfo")
  text = info.read_text() if info.exists() else ""
  found = re.search(r"^model name\s*: (.+)$", text, re.MULTILINE)
  model = found[1] if found else platform.machine()
  return f"{cores()} logical CPUs of {model}"


def _write(path: pathlib.Path, results: dict[str, Any]) -> None:
  content = json.dumps(results, indent=1) + "\n"
  folders.write_atomically(path.resolve(), content.encode())


def _check_output(path: pathlib.Path) -> None:
  if not path.parent.is_dir() or (path.exists() and not path.is_file()):
    raise app.UsageError("give --output=FILE, in an existing folder")
  beginning = folders.match_json("code_version", "targets", "tables")
  if folders.is_foreign(path, beginning):
    raise app.UsageError(
      f"--output={path} holds no results of a benchmark, and would be "
      "replaced. Move it away, or name another file."
    )


def command(
  name: str, measure: Measure, get_part: Callable[[], str] = str
) -> None:
  """Runs a benchmark in a folder of its own; prints, and asserts nothing.

  The output file gets each result as it arrives. If the flags select a part of
  the benchmark that is published in a file of its own, `get_part` names it.
  """

  def main(argv: list[str]) -> None:
    if argv[1:]:
      raise app.UsageError("give --output=FILE, in an existing folder")
    if output := OUTPUT.value and pathlib.Path(OUTPUT.value):
      _check_output(output)
    # A benchmark may bind this process to one core, so the machine comes first.
    origin = {"code_version": code_version(), "machine": _describe_machine()}
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # to clean up
    measured, begun_s = [], time.monotonic()
    with tempfile.TemporaryDirectory() as folder:
      for item in measure(pathlib.Path(folder)):
        measured.append(item)
        row = item.row()[:2] if isinstance(item, Target) else item[-1]
        cells = (shown(x.title if isinstance(x, Label) else x) for x in row)
        progress = f"{time.monotonic() - begun_s:.0f} s: {' | '.join(cells)}"
        print(progress, file=sys.stderr)
        if output:
          _write(output, origin | _collect(measured))
    results = origin | _collect(measured)
    print(text(results))
    if PUBLISH.value:
      stem = ".".join(filter(None, (name, get_part())))
      _write(HERE / "results" / f"{stem}.json", results)
      (HERE / "README.md").write_text(page(), "utf-8")

  app.run(main)
