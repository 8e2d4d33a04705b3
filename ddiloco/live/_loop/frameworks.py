"""Recognizes PyTorch's parameters, without importing it for other users."""

import sys
import warnings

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
  _allow_forked_workers()
  return pytorch.TorchModel(params, collective)


def _allow_forked_workers() -> None:
  """Hides JAX's warning about a fork, for the workers of a `DataLoader`.

  A PyTorch script has JAX only because of ddiloco, which its workers never
  call. The script's own filters come first.
  """
  warnings.filterwarnings(
    "ignore",
    r"os\.fork\(\) was called\. .* JAX is multithreaded",
    RuntimeWarning,
    r"multiprocessing\.popen_fork",
    append=True,
  )
