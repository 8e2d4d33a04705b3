"""Reads facts about a run from its first commit."""

from ddiloco.protocol.messages import Commit


def get_first_round(first: Commit) -> int:
  """The round that a run began at: 0, unless it was restored."""
  assert first.genesis is not None
  return first.genesis.origin.round if first.genesis.origin else 0


def has_arrays(first: Commit) -> bool:
  """Whether the run trains a model, and not only the protocol."""
  assert first.genesis is not None
  return first.genesis.has_arrays
