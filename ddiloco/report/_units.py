"""Names a run's losses. Only those of the built-in model have known units."""

from ddiloco.config import Config

TRAINING, HELD_OUT = "training loss (nats/token)", "held-out loss (nats/byte)"


def are_known(*configs: Config) -> bool:
  """Returns whether all these runs measure their losses in nats."""
  return all(config.program == Config().program for config in configs)


def label(title: str, *configs: Config) -> str:
  """Returns one of the titles above, without its unit unless that is known."""
  return title if are_known(*configs) else title.partition(" (")[0]
