"""Names a run's losses. Only those of the built-in model have known units."""

from collections.abc import Mapping, Sequence

from ddiloco.config import Config

TRAINING, HELD_OUT = "training loss (nats/token)", "held-out loss (nats/byte)"
# An evaluation has this key if the size of its text is an estimate.
ESTIMATED = "bytes_estimated"


def are_known(*configs: Config) -> bool:
  """Returns whether all these runs measure their losses in nats."""
  return all(config.program == Config().program for config in configs)


def is_estimated(*evaluations: Mapping[str, object]) -> bool:
  """Returns whether any of these losses is divided by an estimated size."""
  return any(evaluation.get(ESTIMATED) for evaluation in evaluations)


def mark(*evaluations: Mapping[str, object]) -> str:
  """Returns the words that follow such a loss or its unit; else nothing."""
  return ", estimated" if is_estimated(*evaluations) else ""


def label(
  title: str, *configs: Config, evaluations: Sequence[Mapping[str, object]] = ()
) -> str:
  """Returns one of the titles above, without its unit unless that is known."""
  if not are_known(*configs):
    return title.partition(" (")[0] + mark(*evaluations)
  return f"{title.removesuffix(')')}{mark(*evaluations)})"
