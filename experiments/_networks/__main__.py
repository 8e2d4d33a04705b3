"""Prints the measurements of docs/explanation/networks.md.

  python -m experiments._networks losses|overwriting|map|live

`overwriting` is the table `losses` with `sync.keep_progress=False`.
"""

import dataclasses
import pathlib
import shutil
import sys
import tempfile
from collections.abc import Iterator

from .cells import Cell, simulate

_BUCKET = Cell(step_s=0.1, request_s=0.1)
_ONE_FRAGMENT = dataclasses.replace(_BUCKET, fragments=1)
_REQUESTS_S = (0.001, 0.02, 0.1, 0.3)
_LOADS = (0.5, 0.8, 0.95, 1.1, 1.5, 2.0)
# The name of a row, its cell, and the field that it varies.
_ROWS = [
  *(
    (f"steps of {step_s:g} s", Cell(step_s), "request_s", _REQUESTS_S)
    for step_s in (10, 1, 0.3, 0.1, 0.03, 0.01)
  ),
  ("one slow link", Cell(1, slow_links=1), "load", _LOADS),
  ("all links slow", Cell(1, slow_links=4), "load", _LOADS),
  ("merge, s", Cell(), "merge_s", (0.03, 0.1, 0.3, 1)),
  ("fragments", _BUCKET, "fragments", (1, 4, 12, 96)),
  ("H", _ONE_FRAGMENT, "interval", (48, 100, 200, 500)),
  ("learners", _BUCKET, "learners", (2, 8, 16, 32)),
]
# Steps and requests, in seconds.
_LIVE = (0.06, 0.08), (0.1, 0.3), (0.01, 0.02)


def _list_rows(table: str, folder: pathlib.Path) -> Iterator[list[str]]:
  if table == "map":
    for name, cell, field, values in _ROWS:
      changes: list[dict] = [{field: value} for value in values]
      varied = (dataclasses.replace(cell, **change) for change in changes)
      yield [f"{name} {values}", *(str(simulate(x)) for x in varied)]
  elif table == "live":
    from . import live

    for i, times in enumerate(_LIVE):
      cell = Cell(*times, learners=2)
      measured = live.measure(cell, folder / str(i))
      yield [str(times), str(simulate(cell)), str(measured)]
  else:
    from . import losses

    rule = losses.OVERWRITING if table == "overwriting" else {}
    yield from losses.list_rows(folder, rule)


def main() -> None:
  """Prints the table that the command line names."""
  table = " ".join(sys.argv[1:])
  if table not in ("map", "live", "losses", "overwriting"):
    sys.exit(__doc__)
  folder = pathlib.Path(tempfile.mkdtemp(prefix="ddiloco-networks-"))
  for row in _list_rows(table, folder):
    print(f"| {' | '.join(row)} |", flush=True)
  shutil.rmtree(folder)  # After an error, the logs are still there.


if __name__ == "__main__":
  main()
