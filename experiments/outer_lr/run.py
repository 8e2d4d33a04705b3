r"""The outer optimizer sweep of release 0.1.0; see `ddiloco study merge_rule`.

  python -m experiments.outer_lr.run --output=runs/outer_lr [--seeds=1] \
    [--tokens=1500000] [--learners=2,4,8] [--rates=0.2,0.4,0.7,1.0] \
    [--momenta=0.0,0.5,0.9] [--rules=rda,average] [--jobs=2]

It trains the model of the parity study with every combination, at one global
batch size. If it is interrupted, run it again.
"""

import itertools
import math
import statistics
from typing import NamedTuple

from absl import app, flags

from .. import _compat, pages, study

_OUTPUT = flags.DEFINE_string("output", None, "Folder of runs and results.")
_JOBS = flags.DEFINE_integer("jobs", 1, "Runs in parallel.", lower_bound=1)
_SEEDS = flags.DEFINE_integer("seeds", 1, "Runs per point.", lower_bound=1)
_TOKENS = flags.DEFINE_integer("tokens", 1_500_000, "Tokens of each run.")
_LEARNERS = flags.DEFINE_list("learners", "2,4,8", "Numbers of learners.")
_RATES = flags.DEFINE_list("rates", "0.2,0.4,0.7,1.0", "Outer learning rates.")
_MOMENTA = flags.DEFINE_list("momenta", "0.0,0.5,0.9", "Nesterov momenta.")
_RULES = flags.DEFINE_list("rules", "rda,average", "Merge rules.")


class _Point(NamedTuple):
  learners: int
  rate: str
  momentum: str
  rule: str

  @property
  def name(self) -> str:
    return "-".join(map(str, self))

  def arguments(self, tokens: int) -> list[str]:
    return [
      "--config=experiments/parity/config.py:int4_up",
      f"--config.learners.count={self.learners}",
      f"--config.data.shards={self.learners}",
      f"--config.learners.batch_size=({study.GLOBAL_BATCH // self.learners},)",
      f"--config.outer.learning_rate={self.rate}",
      f"--config.outer.momentum={self.momentum}",
      f"--config.merge.rule={self.rule}",
      f"--config.stop.tokens={tokens}",
      f"--config.inner.decay={tokens}",
    ]


def _number(text: str) -> str:
  """Checks a number, and keeps its spelling for the names of runs."""
  float(text)
  return text


def _grid() -> list[_Point]:
  learners = _compat.entries(_LEARNERS, int)
  if not all(1 <= count <= study.GLOBAL_BATCH for count in learners):
    raise app.UsageError(f"--learners must be from 1 to {study.GLOBAL_BATCH}.")
  combinations = itertools.product(
    learners,
    _compat.entries(_RATES, _number),
    _compat.entries(_MOMENTA, _number),
    _compat.entries(_RULES, str),
  )
  return [_Point(*values) for values in combinations]


def _main() -> None:
  grid, folder = _grid(), _compat.output_folder(_OUTPUT)
  points = {point.name: point.arguments(_TOKENS.value) for point in grid}
  losses = _compat.losses(folder, points, seeds=_SEEDS.value, jobs=_JOBS.value)
  means = {x: statistics.fmean(losses[x.name].values()) for x in grid}
  best: dict[str, dict[str, float | str]] = {}
  rows = []
  for point in sorted(grid, key=lambda x: (math.isnan(means[x]), means[x])):
    group, loss = f"{point.learners}-{point.rule}", means[point]
    rows.append(
      [*map(str, point), f"{loss:.3f}", "" if group in best else "yes"]
    )
    best.setdefault(
      group, {"loss": loss, "rate": point.rate, "momentum": point.momentum}
    )
  head = [*_Point._fields, "loss", "best for these learners and this rule"]
  text = f"Held-out nats per byte.\n\n{pages.table(head, rows)}"
  _compat.publish(folder, text, {"losses": losses, "best": best})


if __name__ == "__main__":
  _compat.command(
    _main, "The studies merge_rule and outer_rate (ddiloco study) replace it."
  )
