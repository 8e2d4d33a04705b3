"""Recognizes the weights of PyTorch and Keras, without importing either.

Users of other frameworks therefore do not pay for those imports. The variables
of a Keras model are named as a run names them.
"""

import re
import sys
import traceback
import warnings
from collections.abc import Iterable
from typing import Any

import jax
import xxhash

from ddiloco.config import ConfigError
from ddiloco.loop import buffers
from ddiloco.loop import leaves as leaves_lib
from ddiloco.loop.interfaces import InPlaceModel


def find_model(params: object, collective: bool | None) -> InPlaceModel | None:
  """Returns the model that changes in place, or None for arrays of JAX."""
  if (torch := sys.modules.get("torch")) is None:
    return None
  kinds = torch.nn.Module, torch.Tensor
  if not any(isinstance(leaf, kinds) for leaf in jax.tree.leaves(params)):
    return None
  from ddiloco.loop import pytorch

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


def refuse_starting_worker() -> None:
  """Raises `ConfigError` while a worker process imports the user's script.

  The worker would join as a further learner, or take the ID of its parent.
  """
  if any(
    frame.f_code.co_name == "<module>"
    and frame.f_globals.get("__name__") == "__mp_main__"
    for frame, _ in traceback.walk_stack(None)
  ):
    raise ConfigError(
      "a worker process, such as a DataLoader's, is importing this script and "
      "has reached ddiloco.join. Put the training under "
      '`if __name__ == "__main__":`.'
    )


# Keras numbers the layers of a process, so a model that is built again differs.
_LAYER_NUMBER = re.compile(r"_\d+(?=/|$)")


def is_model(value: object) -> bool:
  """Whether this is a model of Keras."""
  keras = sys.modules.get("keras")
  return keras is not None and isinstance(value, keras.Model)


def name_variables(variables: Iterable[Any]) -> dict[str, Any]:
  """Returns the variables by their paths."""
  return {
    f"{i:04}/{_LAYER_NUMBER.sub('', variable.path)}": variable
    for i, variable in enumerate(variables)
  }


def is_local(variable: Any) -> bool:
  """Whether this process has all of a variable's values."""
  return bool(getattr(variable.value, "is_fully_addressable", True))


class _JaxBuffer(buffers.ArrayBuffer):
  """A variable on JAX. Its checksum is the one that it has on PyTorch."""

  def summarize(self) -> buffers.Summary:
    """See `Buffer`."""
    dtype = leaves_lib.dtype_of(self.leaf)
    values = self.read()
    checksum = xxhash.xxh32_intdigest(values.astype(dtype).tobytes())
    return buffers.summarize(checksum, values, dtype.name)


def list_buffers(model: Any) -> dict[str, buffers.Buffer]:
  """Returns the weights that are not trainable."""
  variables = name_variables(model.non_trainable_weights)
  if sys.modules["keras"].backend.backend() != "torch":
    return {k: _JaxBuffer(x.value, x.assign) for k, x in variables.items()}
  from ddiloco.loop.torch_tensors import TorchBuffer

  kind = buffers.Kind.SAVED
  return {k: TorchBuffer(x.value, kind) for k, x in variables.items()}
