"""Makes the `fit` of a Keras 3 model a learner: `ddiloco.keras.Callback`.

Merges also reach the copy of the weights that a Keras optimizer steps, and the
optimizer's moments tell the merge which values this learner needs.
"""

import contextlib
import pathlib
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import jax
import keras

from ddiloco.config import ConfigError
from ddiloco.live.log import logger
from ddiloco.loop import buffers, callbacks, frameworks
from ddiloco.loop.island import Island, copy_changed_buffers
from ddiloco.protocol.rules import COMPLETED


@contextlib.contextmanager
def follow_weights(model: Any) -> Iterator[None]:
  """Shifts a schedule-free optimizer's copy as the block shifts the weights.

  Otherwise it would pull the weights back. It costs a pass over them.
  """
  with_distances = [
    (copy, weight, keras.ops.stop_gradient(copy - weight))
    for copy, weight in _list_pairs(model.optimizer)
  ]
  yield
  for copy, weight, distance in with_distances:
    copy.assign(keras.ops.stop_gradient(weight + distance))


def _list_pairs(optimizer: Any) -> list[tuple[Any, Any]]:
  optimizer = getattr(optimizer, "inner_optimizer", optimizer)
  kind = getattr(keras.optimizers, "ScheduleFreeAdamW", ())
  if not isinstance(optimizer, kind) or not optimizer.built:
    return []
  # Keras has no public way to tell which variable belongs to a weight.
  copies = optimizer._momentums  # noqa: SLF001
  weights = optimizer._trainable_variables  # noqa: SLF001
  return [x for x in zip(copies, weights, strict=True) if x[0] is not None]


# The attributes in which Keras' optimizers list their second moments.
_SQUARES = (
  "_velocities",
  "adam_velocities",
  "_accumulators",
  "_accumulated_grads",
  "_v",
)
# Those of other optimizers that normalize their steps. SGD has such names too.
_MOMENTA = {"Adamax": "_u", "Lion": "_momentums", "Muon": "momentums"}


def _read_moments(optimizer: Any, variables: Mapping[str, Any]) -> list[object]:
  """Returns an optimizer's moments as Optax would name them."""
  optimizer = getattr(optimizer, "inner_optimizer", optimizer)
  if parts := getattr(optimizer, "optimizers", ()):  # of a `MultiOptimizer`
    return [_read_moments(x, variables) for x in parts]
  weights = getattr(optimizer, "_trainable_variables", ())
  paths = {id(x): path for path, x in variables.items()}

  def read(names: Iterable[str]) -> dict[str, object]:
    lists = [vars(optimizer).get(name) for name in names]
    return {
      paths[id(weight)]: moment.value
      for moments in lists
      if isinstance(moments, list)
      for weight, moment in zip(weights, moments, strict=False)
      if id(weight) in paths and isinstance(moment, keras.Variable)
    }

  kinds = [x.__name__ for x in type(optimizer).__mro__]
  momenta = read(_MOMENTA[x] for x in kinds if x in _MOMENTA)
  return [{"nu": read(_SQUARES)}, {"count": 0, "mu": momenta}]


def _check_moments(optimizer: Any, moments: list[object]) -> None:
  """Warns of an optimizer other than SGD whose moments were not found."""
  optimizer = getattr(optimizer, "inner_optimizer", optimizer)
  unknown = [
    type(x).__name__
    for x in getattr(optimizer, "optimizers", [optimizer])
    if not isinstance(x, keras.optimizers.SGD)
  ]
  has_moments = any(hasattr(x, "shape") for x in jax.tree.leaves(moments))
  if unknown and not has_moments:
    logger.warning(
      "the moments of %s are not known, so the merge cannot tell which values "
      "this learner needs. If the learners' data differs, derive it from one "
      "of Keras' optimizers, or use ddiloco.join and pass opt_state.",
      ", ".join(unknown),
    )


__all__ = ["Callback"]

_BACKENDS = "jax", "torch"
_Weights = dict[str, object]  # by their paths


class Callback(keras.callbacks.Callback):
  """Joins a run when `fit` begins; pass it in the `callbacks`.

  It takes the arguments of `ddiloco.join`, without the parameters. Each example
  counts as one token. When the run or the last epoch ends, it waits for the
  other learners and puts the merged parameters into the model. If another
  callback stops `fit`, it leaves without waiting.

  It reads each step's loss, so on either backend the device idles while the
  step is handed in.
  """

  def __init__(self, place: str | pathlib.Path, **options: Any) -> None:
    """Keeps the arguments for `ddiloco.join`."""
    super().__init__()
    self._slot = callbacks.IslandSlot(place, options)
    self._variables: dict[str, keras.Variable] = {}
    self._sums = 0.0, 0.0  # of the epoch's losses and examples
    self._is_training = self._has_begun = self._has_stepped = False
    self._kept: _Weights = {}  # the island's weights, while no step is taken
    self._kept_buffers: Mapping[str, object] = {}  # likewise, the stored ones
    self._before: list[tuple[keras.Variable, object]] = []  # a step to undo
    self._had_ended = False  # whether the run had, when this learner joined
    self._is_replaced = False  # whether a callback has loaded other weights

  @property
  def island(self) -> Island:
    """The learner, once training has begun."""
    return self._slot.get()

  def on_train_begin(self, logs: object = None) -> None:
    """Prepares to join, which waits until others have restored the model."""
    if (backend := keras.backend.backend()) not in _BACKENDS:
      raise ConfigError(
        f"Keras runs on {backend}, which ddiloco does not support. Set "
        f"KERAS_BACKEND to {' or '.join(_BACKENDS)}."
      )
    self._variables = frameworks.name_variables(self.model.trainable_variables)
    self._is_replaced = False
    self._slot.prepare(self._read, _list_buffers=self._list_buffers)
    self._is_training, self._has_begun, self._kept = True, False, {}
    self._before = []

  def on_epoch_begin(self, epoch: int, logs: object = None) -> None:
    """Starts the sums again, as Keras does."""
    self._sums = 0.0, 0.0

  def on_train_batch_begin(self, batch: int, logs: object = None) -> None:
    """Joins the run at first, whose parameters replace the model's."""
    self._begin()
    self._kept = {}
    if self._had_ended:  # Keras offers no way to skip the first step.
      self._before = [(x, x.numpy().copy()) for x in _list_state(self.model)]

  def on_train_batch_end(self, batch: int, logs: object = None) -> None:
    """Hands in the step, and stops `fit` at the run's end."""
    model = self.model  # With JAX, this brings the variables up to date.
    while self._before:
      variable, value = self._before.pop()
      variable.assign(value)
    examples, metrics = self._measure_step(model)
    metrics["learning_rate"] = _to_number(model.optimizer.learning_rate)
    state = _read_moments(model.optimizer, self._variables)
    if not self._has_stepped:
      self._has_stepped = True
      _check_moments(model.optimizer, state)
    with follow_weights(model):
      params = self._read()
      self._write(self.island.step(params, examples, metrics, opt_state=state))
    if self.island.over == COMPLETED:
      self._finish(waits=True)
      model.stop_training = True
    elif batch + 1 == self.params.get("steps"):
      self._keep_weights()

  def on_test_begin(self, logs: object = None) -> None:
    """Keeps the trained weights, which a validation may swap or donate."""
    if self._is_training and self._has_begun:
      self._keep_weights()

  def on_epoch_end(self, epoch: int, logs: object = None) -> None:
    """Lets later callbacks save the merged model after the last epoch."""
    self._keep_weights()
    if epoch + 1 == self.params["epochs"] and not self.model.stop_training:
      self._finish(waits=True)

  def on_train_end(self, logs: object = None) -> None:
    """Leaves the run, and says so if the model is not the merged one."""
    self._finish(waits=not self.model.stop_training)
    if self._had_ended:  # A moving average would be that of no training.
      self._write(self._kept)
    elif self._is_changed() or self._will_be_restored():
      callbacks.warn_of_other_model(
        "this learner's own weights, as use_ema, restore_best_weights or "
        "another callback asks"
      )
    self._kept = {}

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

  def _copy(self) -> _Weights:
    ops = keras.ops
    return {k: ops.copy(ops.stop_gradient(x)) for k, x in self._read().items()}

  def _list_buffers(self) -> buffers.Buffers:
    if not self._is_replaced:
      return frameworks.list_buffers(self.model)
    kept = self._kept_buffers.items()
    return {path: buffers.ArrayBuffer(x, lambda _: None) for path, x in kept}

  def _begin(self) -> None:
    if not self._has_begun:
      with follow_weights(self.model):
        self._write(self.island.params)
      self._has_begun, self._had_ended = True, self.island.over == COMPLETED

  def _keep_weights(self) -> None:
    """Puts the weights out of the reach of Keras and of other callbacks."""
    self._begin()
    if self._kept:
      return
    self._kept_buffers = copy_changed_buffers(self.island)
    if keras.backend.backend() == "jax":  # The island has these very arrays.
      self._kept = self._read()
      self._write(self._copy())
    else:
      self._kept = self._copy()

  def _is_changed(self) -> bool:
    return not all(
      _are_equal(self._kept[k], x) for k, x in self._read().items()
    )

  def _will_be_restored(self) -> bool:
    """Whether an `EarlyStopping`, which may come later, has other weights."""
    caller = callbacks.find_caller(keras.callbacks.CallbackList)
    return any(
      not all(
        map(_are_equal, x.best_weights or (), self.model.weights, strict=False)
      )
      for x in (caller.callbacks if caller else ())
      if isinstance(x, keras.callbacks.EarlyStopping)
    )

  def _finish(self, *, waits: bool) -> None:
    """Leaves with the trained weights; others that were put in stay."""
    if not self._is_training:
      return
    self._is_training = False
    self._keep_weights()
    chosen = self._copy() if self._is_changed() else None
    self._is_replaced = chosen is not None
    self._write(self._kept)
    self._kept = {}
    with follow_weights(self.model):
      self.island.close()
      self._write(self.island.final_params() if waits else self.island.params)
    self._keep_weights()
    if chosen is not None:
      self._write(chosen)


def _list_state(model: keras.Model) -> list[keras.Variable]:
  """Returns the variables that a step changes, besides the parameters.

  An optimizer with a moving average keeps its step. Its average begins as
  zeros, and Keras copies it to the model.
  """
  optimizer = model.optimizer
  has_average = getattr(optimizer, "inner_optimizer", optimizer).use_ema
  own = [] if has_average else optimizer.variables
  return list(filter(frameworks.is_local, model.non_trainable_weights + own))


def _are_equal(one: object, other: object) -> bool:
  """Compares the bits, so that a NaN equals itself."""
  one, other = (keras.ops.convert_to_numpy(x).tobytes() for x in (one, other))
  return one == other


def _to_number(value: object) -> float:
  return float(keras.ops.convert_to_tensor(value))
