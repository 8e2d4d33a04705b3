"""Computes what it costs to add learners, and what extra compute saves.

  python -m experiments.upsizing.run --output=runs/upsizing [--interval=24]

This command of release 0.1.0 evaluates the formulas behind Figure 12 and Table
4 of the paper. `ddiloco study scavenging` trains a model while learners join.

A newcomer needs three copies of the model: the parameters and AdamW's moments.
Data-parallel training stops while they are sent. Decoupled learners continue,
and the newcomer has H steps for these copies and for the one that the regular
exchange sends.
"""

from absl import flags

from ddiloco.report import charts, page

from .. import _compat, pages

_OUTPUT = flags.DEFINE_string("output", None, "Folder of results.")
_INTERVAL = flags.DEFINE_integer(
  "interval", 24, "H, the steps between a fragment's syncs.", lower_bound=1
)

_STATE_COPIES = 3
_ALL_COPIES = _STATE_COPIES + 1
_COPY_STEPS = (0.0, 1.0, 2.0, 4.0, 6.0, 8.0, 12.0, 16.0, 20.0, 24.0, 32.0)
# The paper's Table 4: relative times of data-parallel and decoupled training,
# by the extra compute that is available for half of the FLOPs.
_PAPER = {
  0.0: (1.00, 1.00),
  0.25: (1.07, 0.90),
  0.5: (1.09, 0.83),
  1.0: (1.02, 0.75),
  3.0: (0.80, 0.62),
}
_Rows = list[dict[str, float]]


def _table(head: list[str], rows: _Rows) -> str:
  return pages.table(head, [[f"{x:.3g}" for x in row.values()] for row in rows])


def _page(downtimes: _Rows) -> str:
  kinds = {"data-parallel": "data_parallel", "decoupled": "decoupled"}
  lost = {name: [row[key] for row in downtimes] for name, key in kinds.items()}
  figure = charts.figure(
    charts.curves(_COPY_STEPS, lost),
    "steps to send one copy of the model",
    "steps lost",
  )
  title, note = "What an upsizing costs", f"Inner steps, H = {_INTERVAL.value}."
  return page.document(
    title, f"<h1>{title}</h1>\n", [page.Section("Downtime", note, figure)]
  )


def _main() -> None:
  folder, interval = _compat.output_folder(_OUTPUT), _INTERVAL.value
  downtimes = [
    {
      "copy_steps": steps,
      "data_parallel": _STATE_COPIES * steps,
      "decoupled": max(_ALL_COPIES * steps - interval, 0.0),
    }
    for steps in _COPY_STEPS
  ]
  times = [
    {
      "extra": extra,
      "ideal": 0.5 + 0.5 / (1 + extra),
      "printed_data_parallel": data_parallel,
      "printed_decoupled": decoupled,
    }
    for extra, (data_parallel, decoupled) in _PAPER.items()
  ]
  parts = [
    f"Steps lost to one upsizing, H = {interval}. Decoupled learners lose none "
    f"if a copy takes up to {interval / _ALL_COPIES:g} steps.\n",
    _table(
      ["steps per copy", "data-parallel, everybody", "decoupled, the newcomer"],
      downtimes,
    ),
    "Relative training time with extra compute for half of the FLOPs.\n",
    _table(
      ["extra", "ideal", "data-parallel, paper", "decoupled, paper"], times
    ),
  ]
  results = {"downtimes": downtimes, "times": times}
  _compat.publish(folder, "\n".join(parts), results)
  (folder / "results.html").write_text(_page(downtimes), "utf-8")


if __name__ == "__main__":
  _compat.command(
    _main, "To train while learners join: ddiloco study scavenging"
  )
