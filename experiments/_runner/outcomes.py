"""Reads the results of a finished run that its summary does not have."""

import itertools
import json
import pathlib

from ddiloco.config import Config
from ddiloco.config.types import SECOND_NS
from ddiloco.report.workdir import EVALUATIONS
from ddiloco.sim.clock import EPOCH_NS

_NOISE_EVALUATIONS = 5


def read_joining(
  workdir: pathlib.Path, config: Config
) -> dict[str, float | None]:
  """Returns what it took to rejoin on limited links; empty without them.

  The paper allows a recovery H steps, and counts only the rest as lost.
  """
  path = workdir / "links.json"
  if not path.exists():
    return {}
  links = json.loads(path.read_text("utf-8"))
  kept = {key: links[key] for key in ("copy_s", "rejoin_s")}
  if kept["rejoin_s"] is not None:
    steps = kept["rejoin_s"] / config.sim.step_s
    kept["lost_steps"] = max(steps - config.sync.interval_steps, 0.0)
  return kept


def read_curve(workdir: pathlib.Path) -> dict[str, list[list[float]]]:
  """Returns simulated seconds, losses and tokens, if it evaluated on its way.

  The evaluation of the initial parameters is left out.
  """
  curve = [
    [
      round((x["unix_ns"] - EPOCH_NS) / SECOND_NS, 1),
      round(x["loss"], 4),
      x["tokens"],
    ]
    for x in _read_evaluations(workdir)
  ]
  return {"curve": curve} if len(curve) > 1 else {}


def read_noise(workdir: pathlib.Path) -> dict[str, float]:
  """Returns the noise of a run's held-out loss, if it evaluated on its way.

  That is the largest relative rise from one evaluation to the next, among the
  last five. A loss that falls steadily has none.
  """
  last = [x["loss"] for x in _read_evaluations(workdir)][-_NOISE_EVALUATIONS:]
  rises = [(b - a) / abs(a) for a, b in itertools.pairwise(last) if a]
  return {"noise": round(max(0.0, *rises), 5)} if rises else {}


def _read_evaluations(workdir: pathlib.Path) -> list[dict[str, float]]:
  """Returns those that have a loss, without that of the initial parameters."""
  path = workdir / EVALUATIONS
  lines = path.read_text("utf-8").splitlines() if path.exists() else []
  return [x for x in map(json.loads, lines[1:]) if x.get("loss") is not None]
