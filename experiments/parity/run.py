r"""The parity study of release 0.1.0; `ddiloco study parity` has replaced it.

  python -m experiments.parity.run --output=runs/parity [--seeds=3] \
    [--tokens=1500000,3000000,6000000] [--jobs=2]

It measures the gap to data-parallel training at each token budget, and the cost
of the int4 codecs at the last one. If it is interrupted, run it again.
"""

import statistics

from absl import flags

from .. import _compat, pages
from . import config

_OUTPUT = flags.DEFINE_string("output", None, "Folder of runs and results.")
_JOBS = flags.DEFINE_integer("jobs", 1, "Runs in parallel.", lower_bound=1)
_SEEDS = flags.DEFINE_integer("seeds", 3, "Runs per variant.", lower_bound=1)
_TOKENS = flags.DEFINE_list(
  "tokens", ["1500000", "3000000", "6000000"], "Token budgets, ascending."
)


def _main() -> None:
  budgets = _compat.entries(_TOKENS, int)
  folder, last = _compat.output_folder(_OUTPUT), budgets[-1]
  points = {
    f"{variant}-{tokens}": [
      f"--config=experiments/parity/config.py:{variant}",
      f"--config.stop.tokens={tokens}",
      f"--config.inner.decay={tokens}",
    ]
    for tokens in budgets
    for variant in config.VARIANTS
    if tokens == last or variant in ("data_parallel", "int4_up")
  }
  losses = _compat.losses(folder, points, seeds=_SEEDS.value, jobs=_JOBS.value)

  def gap(variant: str, baseline: str, tokens: int) -> pages.Interval:
    return pages.gap_percent(
      losses[f"{variant}-{tokens}"], losses[f"{baseline}-{tokens}"]
    )

  def mean(variant: str, tokens: int) -> str:
    return f"{statistics.fmean(losses[f'{variant}-{tokens}'].values()):.4f}"

  gaps = {n: gap("int4_up", "data_parallel", n) for n in budgets}
  codecs = {x: gap(x, "decoupled", last) for x in ("int4_up", "int4_both")}
  parts = [
    "Held-out nats per byte, with 95% intervals.\n",
    pages.table(
      ["tokens", "data-parallel", "decoupled, int4", "gap"],
      [
        [f"{n:,}", mean("data_parallel", n), mean("int4_up", n), str(gaps[n])]
        for n in budgets
      ],
    ),
    pages.table(
      [f"at {last:,} tokens", "loss", "over f32"],
      [[x, mean(x, last), str(cost)] for x, cost in codecs.items()],
    ),
  ]
  results = {"losses": losses, "gap_percent": gaps, "codec_percent": codecs}
  _compat.publish(folder, "\n".join(parts), results)


if __name__ == "__main__":
  _compat.command(
    _main, "The studies parity and compression (ddiloco study) replace it."
  )
