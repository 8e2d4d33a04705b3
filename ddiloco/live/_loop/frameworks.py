"""Recognizes PyTorch's parameters, without importing it for other users."""

import sys

import jax

from ddiloco.live._loop.in_place import InPlaceModel


def find_model(params: object, collective: bool | None) -> InPlaceModel | None:
  """Returns the model that changes in place, or None for arrays of JAX."""
  if (torch := sys.modules.get("torch")) is None:
    return None
  kinds = torch.nn.Module, torch.Tensor
  if not any(isinstance(leaf, kinds) for leaf in jax.tree.leaves(params)):
    return None
  from ddiloco.live._loop import pytorch

  # JAX would claim most of a GPU's memory.
  if not jax.config.values["jax_platforms"]:
    jax.config.update("jax_platforms", "cpu")
  return pytorch.TorchModel(params, collective)
