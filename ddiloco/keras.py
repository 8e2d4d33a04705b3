"""Makes the `fit` of a Keras 3 model a learner: `ddiloco.keras.Callback`."""

import pathlib
import re
from typing import Any

import keras

from ddiloco.config import ConfigError
from ddiloco.live.join import Island, join
from ddiloco.protocol.rules import COMPLETED

__all__ = ["Callback"]

_BACKENDS = "jax", "torch"
# Keras numbers the layers of a process, so a model that is built again differs.
_LAYER_NUMBER = re.compile(r"_\d+(?=/|$)")


class Callback(keras.callbacks.Callback):
  """Joins a run when `fit` begins; pass it as the first of the `callbacks`.

  It takes the arguments of `ddiloco.join`, without the parameters. Each example
  counts as one token. When the run or the last epoch ends, it waits for the
  other learners and puts the merged parameters into the model.

  Attributes:
    island: The learner, once training has begun.
  """

  island: Island

  def __init__(self, place: str | pathlib.Path, **options: Any) -> None:
    """Keeps the arguments for `ddiloco.join`."""
    super().__init__()
    self._place, self._options = place, options
    self._variables: dict[str, keras.Variable] = {}
    self._sums = 0.0, 0.0  # of the epoch's losses and examples
    self._is_training = False

  def on_train_begin(self, logs: object = None) -> None:
    """Joins the run, whose parameters replace the model's."""
    if (backend := keras.backend.backend()) not in _BACKENDS:
      raise ConfigError(
        f"Keras runs on {backend}, which ddiloco does not support. Set "
        f"KERAS_BACKEND to {' or '.join(_BACKENDS)}."
      )
    self._variables = {
      f"{i:04}/{_LAYER_NUMBER.sub('', variable.path)}": variable
      for i, variable in enumerate(self.model.trainable_variables)
    }
    self.island = join(self._place, self._read(), **self._options)
    self._write(self.island.params)
    self._is_training = True

  def on_epoch_begin(self, epoch: int, logs: object = None) -> None:
    """Starts the sums again, as Keras does."""
    self._sums = 0.0, 0.0

  def on_train_batch_end(self, batch: int, logs: object = None) -> None:
    """Hands in the step, and stops `fit` at the run's end."""
    model = self.model  # With JAX, this brings the variables up to date.
    examples, metrics = self._measure_step(model)
    metrics["learning_rate"] = _to_number(model.optimizer.learning_rate)
    self._write(self.island.step(self._read(), examples, metrics))
    if self.island.over == COMPLETED:
      self._finish()
      model.stop_training = True

  def on_epoch_end(self, epoch: int, logs: object = None) -> None:
    """Lets later callbacks save the merged model after the last epoch."""
    if self._is_training and epoch + 1 == self.params["epochs"]:
      self._finish()

  def on_train_end(self, logs: object = None) -> None:
    """Takes the merged parameters, if something else has ended the training."""
    if self._is_training:
      self._finish()

  def _measure_step(self, model: keras.Model) -> tuple[int, dict[str, float]]:
    """Keras reports the epoch's mean loss, so this subtracts its sums."""
    mean = next((x for x in model.metrics if x.name == "loss"), None)
    if not isinstance(mean, keras.metrics.Mean):
      return 1, {}
    before = self._sums
    self._sums = total, count = _to_number(mean.total), _to_number(mean.count)
    if (examples := round(count - before[1])) < 1:
      return 1, {}
    return examples, {"loss": (total - before[0]) / examples}

  def _read(self) -> dict[str, object]:
    return {path: x.value for path, x in self._variables.items()}

  def _write(self, params: dict[str, object]) -> None:
    for path, variable in self._variables.items():
      if params[path] is not variable.value:
        variable.assign(params[path])

  def _finish(self) -> None:
    self._is_training = False
    self._write(self.island.final_params())


def _to_number(value: object) -> float:
  return float(keras.ops.convert_to_tensor(value))
