"""How far a simulated table is from the printed one."""

from collections.abc import Sequence
from typing import NamedTuple

from ddiloco.planning.goodput import CHIPS, ROWS, Row

from .._runner import tables

FAR = 5.0  # points
# Table 1 of the paper, %: a line for each of `ROWS`, a number for each size.
PRINTED = {
  "goodput": (
    (72, 57, 38, 27, 18),
    (88, 80, 69, 58, 40),
    (94, 88, 80, 70, 54),
    (96, 93, 89, 82, 73),
    (98, 96, 94, 88, 80),
    (99, 98, 96, 93, 86),
  ),
  "uptime": (
    (72, 57, 38, 27, 18),
    (88, 81, 69, 59, 42),
    (100, 97, 96, 90, 80),
    (100, 100, 99, 99, 99),
    (100, 100, 100, 100, 99),
    (100, 100, 100, 100, 99),
  ),
}
Rows = Sequence[Row]


class Cell(NamedTuple):
  """One number of the table, in %."""

  what: str  # goodput | uptime
  kind: str
  chips: int
  printed: float
  simulated: float

  @property
  def error(self) -> float:
    """Points too much."""
    return self.simulated - self.printed


def cells(rows: Rows) -> list[Cell]:
  """All 60, in the order of the table."""
  found = []
  for row in rows:
    i, j = ROWS.index((row.learners, row.elastic)), CHIPS.index(row.chips)
    for what, printed in PRINTED.items():
      simulated = 100 * getattr(row, what)
      found.append(Cell(what, row.kind, row.chips, printed[i][j], simulated))
  return found


def mean_error(rows: Rows) -> float:
  """Mean absolute error over all cells, in points."""
  return sum(abs(cell.error) for cell in cells(rows)) / len(cells(rows))


def rule_of_thumb(rows: Rows) -> list[tuple[int, int, float]]:
  """goodput(kM, kN) - goodput(M, N) for k = 2: (M, N, points)."""
  goodput = {(r.learners, r.chips): 100 * r.goodput for r in rows if r.elastic}
  return [
    (m, n, goodput[2 * m, 2 * n] - goodput[m, n])
    for m, n in goodput
    if (2 * m, 2 * n) in goodput
  ]


def report(rows: Rows, made_with: str) -> str:
  """results.md."""
  lines, every = [made_with, ""], cells(rows)
  for what in PRINTED:
    table: dict[str, list[str]] = {}
    for cell in every:
      if cell.what == what:
        number = f"{cell.simulated:.1f} ({cell.printed})"
        table.setdefault(cell.kind, [cell.kind]).append(number)
    lines += [f"Simulated {what} in %, with the paper's in parentheses:", ""]
    head = ["chips", *(f"{n:,}" for n in CHIPS)]
    lines.append(tables.table(head, table.values()))
  far = [cell for cell in every if abs(cell.error) > FAR]
  worst = max(every, key=lambda cell: abs(cell.error))
  rule = max(rule_of_thumb(rows), key=lambda item: abs(item[2]))
  lines += [
    f"Mean absolute error over {len(every)} cells: "
    f"{mean_error(rows):.2f} points.",
    f"Cells off by more than {FAR:g} points: {len(far)}"
    + "".join(f"; {c.what} of {c.kind} at {c.chips:,}" for c in far)
    + ".",
    f"Largest error: {worst.error:+.1f} points, in the {worst.what} of "
    f'"{worst.kind}" at {worst.chips:,} chips.',
    "Largest change in goodput when learners and chips are both doubled: "
    f"{rule[2]:+.1f} points (from {rule[0]} learners on {rule[1]:,} chips).",
  ]
  return "\n".join(lines) + "\n"
