"""The arrays of all lives that this process runs: one, or a simulated run's.

A simulated run's learners share this process's devices, learner i the first
ones that its island needs.
"""

import functools
import os
import pathlib
import platform
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import jax

from ddiloco.algo import codecs
from ddiloco.config import Config, learner_value
from ddiloco.engine.learner_arrays import LearnerArrays
from ddiloco.engine.learner_bytes import (
  LearnerBytes,
  StateBytes,
  copied,
  plain_as,
)
from ddiloco.engine.learner_plane import SaveCheckpoint
from ddiloco.engine.loading import (
  Model,
  answer_bytes,
  load_model,
  make_downlink,
)
from ddiloco.engine.peaks import least_sample_ns
from ddiloco.engine.placing import place_params
from ddiloco.engine.startup import check_genesis
from ddiloco.engine.syncer_arrays import SyncerArrays
from ddiloco.engine.version import library_version
from ddiloco.protocol import wire
from ddiloco.protocol.messages import Genesis
from ddiloco.protocol.snapshots import LearnerSnapshot

_LIBRARIES = (
  "jax",
  "jaxlib",
  "flax",
  "optax",
  "orbax-checkpoint",
  "tensorstore",
  "grain",
  "numpy",
)


def facts() -> dict[str, Any]:
  """The fields of a tape's header that tell of processes and libraries."""
  return {
    "backend": jax.default_backend(),
    "devices": jax.device_count(),
    "processes": jax.process_count(),
    "threads": int(os.environ.get("PJRT_NPROC", 0)),
    "cpu_features": _cpu_features(),
    "libraries": tuple((name, library_version(name)) for name in _LIBRARIES),
  }


def _cpu_features() -> str:
  """The machine type and the vector extensions that XLA chooses from."""
  try:
    text = pathlib.Path("/proc/cpuinfo").read_text()
  except OSError:
    return platform.machine()
  flags = re.search(r"^flags\s*:(.*)$", text, re.M)
  names = set(flags[1].split()) if flags else set()
  vector = sorted(
    f for f in names if re.fullmatch(r"avx\w*|fma|sse4_2|amx\w*", f)
  )
  return " ".join([platform.machine(), *vector])


class Restored(NamedTuple):
  """A learner's checkpoint. `position` as it was given to `save`."""

  state: Any
  position: dict[str, Any]


class KeptCheckpoint:
  """The newest checkpoint of one learner, in memory."""

  def __init__(self):
    self._kept: Restored | None = None

  def save(self, state: Any, position: dict[str, Any]) -> None:
    """Replaces the checkpoint before."""
    self._kept = Restored(state, position)

  def restore(self, like: Any) -> Restored | None:
    """The kept checkpoint, if any; leaves plain in `like` are plain again."""
    if self._kept is None:
      return None
    return self._kept._replace(state=plain_as(like, self._kept.state))

  def close(self) -> None:
    """Does nothing: no file is open."""


class JaxCompute:
  """Real programs and arrays for lives; `NullCompute` stands in for it."""

  def __init__(
    self,
    config: Config,
    cache_dir: str,
    learner: int | None = None,
    checkpoints: Callable[[int], Any] = lambda learner: KeptCheckpoint(),
    load: Callable[[Config, int | None, str], Model] = load_model,
  ):
    """Builds a program; raises `ConfigError`.

    `learner` is the one whose only life this process runs, if there is one.
    `checkpoints` opens those of a learner.
    """
    self._config, self.facts = config, facts()
    self._load = functools.partial(load, config, cache_dir=cache_dir)
    self.model = self._load(learner)
    self._learners = {} if learner is None else {learner: self.model}
    if learner is not None:
      count = learner_value(config.learners.devices, learner)
      island = jax.devices()[0].device_kind, count
      least_ns = least_sample_ns(self.model.program, *island)
      self.facts["least_sample_ns"] = least_ns
    # Steps donate their state, and another life may need it again.
    self._shared = learner is None
    self._open, self._checkpoints = checkpoints, {}
    layout = self.model.layout
    self.layout_digest = layout.digest
    self.layout_json = wire.canonical_json(layout.to_json()).decode()
    self.answer_bytes = answer_bytes(layout, self.model.codec)
    self.downlink = make_downlink(config, layout)

  def check(self, genesis: Genesis) -> Mapping[str, tuple[Any, Any]]:
    """See `startup.check_genesis`."""
    return check_genesis(genesis, self._config, self.model.layout)

  # --- Learners -------------------------------------------------------------

  def travel(self, learner: int) -> StateBytes:
    """The byte layout in which the learner's state goes to a peer."""
    whole = self._config.recovery.params == "peer"
    return self.state_bytes(learner, whole=whole)

  def fresh(self, learner: int) -> Any:
    """The program's initial state."""
    return self._learner(learner).state

  def donated(self, learner: int, data: bytes) -> Any:
    """The state that a peer has given; `ValueError` if it is damaged."""
    return self.travel(learner).unpack(self.fresh(learner), data)

  def restore(self, learner: int) -> Restored | None:
    """The state of the learner's own newest checkpoint."""
    return self._checkpoint(learner).restore(self.fresh(learner))

  def saver(self, learner: int) -> SaveCheckpoint:
    """The function that saves the learner's checkpoints."""
    return self._checkpoint(learner).save

  def placed(self, learner: int, state: Any, params: Sequence[bytes]) -> Any:
    """The state with these parameters, of every fragment; `ValueError`."""
    model = self._learner(learner)
    before = model.program.params(state)
    placed = place_params(model.layout, before, params)
    return model.program.with_params(state, placed)

  def learner_arrays(self, learner: int, state: Any) -> LearnerArrays:
    """The arrays of a life that begins with a state."""
    if self._shared:
      state = copied(state)
    return LearnerArrays(self._config, self._learner(learner), state)

  def bytes(self, learner: int) -> LearnerBytes:
    """The byte layout of the learner in a snapshot."""
    model = self._learner(learner)
    return LearnerBytes(model.program, model.state, model.layout, model.codec)

  def state_bytes(self, learner: int, *, whole: bool = True) -> StateBytes:
    """The byte layout of the learner's state outside of snapshots."""
    model = self._learner(learner)
    return StateBytes(model.program, model.state, whole=whole)

  def resumed_arrays(
    self, learner: int, header: LearnerSnapshot, data: bytes
  ) -> LearnerArrays:
    """The arrays of a life that goes on from a snapshot; `ValueError`."""
    model = self._learner(learner)
    captured = self.bytes(learner).unpack(model.state, header.attempts, data)
    return LearnerArrays.resumed(self._config, model, captured)

  def let_go(self) -> None:
    """Frees the initial state; it is made anew if it is needed again."""
    self.model, self._learners = self.model._replace(state=None), {}

  def _learner(self, learner: int) -> Model:
    if learner not in self._learners:
      self._learners[learner] = self._load(learner)
    return self._learners[learner]

  def _checkpoint(self, learner: int) -> Any:
    if learner not in self._checkpoints:
      self._checkpoints[learner] = self._open(learner)
    return self._checkpoints[learner]

  def close(self) -> None:
    """Closes every learner's checkpoints."""
    for checkpoints in self._checkpoints.values():
      checkpoints.close()

  # --- The syncer -----------------------------------------------------------

  def syncer_arrays(self, *, new: bool) -> SyncerArrays:
    """A syncer life's arrays; with the initial parameters if `new`."""
    model = self.model
    # A device computes what it was given first, first: on a learner's, every
    # check of an answer would wait for a step, and nothing would overlap.
    arrays = SyncerArrays(
      self._config, model.layout, model.codec, device=jax.devices()[-1]
    )
    if new:
      if model.state is None:
        self.model = model = self._load(model.learner)
      params = model.program.params(model.state)
      arrays.initialise(jax.device_get(jax.tree.leaves(params)))
    return arrays

  def scaled(self, part: bytes, due: tuple[int, ...], factor: float) -> bytes:
    """An encoded answer to these fragments, `factor` times as large."""
    codec, scaled = self.model.codec, []
    shapes = [self.model.layout.shapes(p) for p in due]
    payloads = codecs.unpack(list(map(codec.payload_spec, shapes)), part)
    for p, dims, payload in zip(due, shapes, payloads, strict=True):
      tensors = tuple(factor * x for x in codec.decode(payload, dims))
      words = codecs.rounding_words(self._config.seed, None, 0, 0, p)
      scaled.append(codec.encode(codec.init(dims), tensors, words)[0])
    return codecs.to_bytes(scaled)
