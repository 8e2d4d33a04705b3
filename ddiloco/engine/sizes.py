"""The sizes of a run's objects, computed from shapes without allocating them.

The simulator and the planner both count bytes with these numbers. Updates and
steps have their sizes after the codec's warm-up.
"""

import dataclasses
import functools

import jax
import optax

from ddiloco.algo import adaptive, codecs
from ddiloco.config import Config, derived
from ddiloco.engine import loading
from ddiloco.engine.arrays import streams
from ddiloco.engine.learner import correcting
from ddiloco.engine.model_size import reduces_moments
from ddiloco.engine.plugins import merges
from ddiloco.engine.ports import Program

BYTES_PER_GIGABIT = 1e9 / 8
_SHAPES_CACHED = 4096  # A plan asks for the same ones in many settings.

# How the live exchange moves large values in each direction of a link. A value
# above the threshold travels in parts of `live.part_bytes`, one request each.
THRESHOLD_PARTS = 2
URGENT_REQUESTS = 32  # in flight for updates and encoded steps
BACKGROUND_REQUESTS = 8  # in flight for all other arrays
YIELDING_REQUESTS = 2  # the same, for uploads beside an urgent one
NEAR_FACTOR = 4  # A syncer has so many times these two.


@dataclasses.dataclass(frozen=True)
class Sizes:
  """Sizes in bytes. Each tuple has one entry per fragment."""

  params: tuple[int, ...]  # in f32
  outer: tuple[int, ...]  # merge and optimizer state; the downlink's residual
  answer: tuple[int, ...]  # an encoded outer gradient
  step: tuple[int, ...]  # what a learner fetches for a new version
  checkpoint: int  # a learner's whole training state
  transfer: int  # what a peer gives to a learner that starts
  snapshot: int  # a learner's share of a snapshot

  @property
  def model(self) -> int:
    """One f32 copy of the exchanged parameters."""
    return sum(self.params)


def of_config(config: Config, cache_dir: str = "") -> Sizes:
  """The sizes for a config's program; raises `ConfigError`."""
  program = _program(config, cache_dir)
  params = loading.abstract_params(program)
  return of_shapes(config, params, *measure_state(_abstract_state(program)))


def state_bytes(config: Config) -> int:
  """The size of a learner's training state; raises `ConfigError`."""
  return tree_bytes(_abstract_state(_program(config, "")))


def measure_state(state: object) -> tuple[int, int]:
  """Returns a state's size, and how much of it reduced moments would save."""
  return tree_bytes(state), streams.count_saved_bytes(state)


def _program(config: Config, cache_dir: str) -> Program:
  options = {"abstract": True} if loading.takes(config, "abstract") else {}
  return loading.load_program(config, 0, cache_dir, **options)


def _abstract_state(program: Program) -> object:
  if hasattr(program, "abstract_state"):
    return program.abstract_state()
  try:
    return jax.eval_shape(program.init)
  except jax.errors.JAXTypeError:  # The program needs concrete values.
    return program.init()


def of_shapes(
  config: Config, params: object, state_bytes: int, saved_bytes: int = 0
) -> Sizes:
  """The sizes for abstract parameters and the results of `measure_state`."""
  layout = loading.lay_out(config, params)
  update, step = loading.traffic_bytes(config, layout)
  fragments = range(layout.num_fragments)
  full = tuple(layout.fragment_bytes(p) for p in fragments)
  optimizer = merges.load_outer(config)
  feedback = config.codec.error_feedback and not derived.is_kept(config)
  up = loading.make_codec(config.with_keys("codec", error_feedback=feedback))
  down = loading.make_down_codec(config)

  def outer_bytes(shapes: codecs.Shapes) -> int:
    total = _optimizer_bytes(optimizer, shapes) + _residual_bytes(down, shapes)
    if config.outer.name == "adaptive":
      total += tree_bytes(adaptive.init_state(len(shapes)))
    return total

  residuals = sum(_residual_bytes(up, layout.shapes(p)) for p in fragments)
  origins = corrections = 0
  if config.sync.correction:  # It adds an origin and a state to each fragment.
    states = [correcting.list_state_specs(config, layout, p) for p in fragments]
    origins, corrections = sum(full), tree_bytes(states)
  left_out = 0 if config.recovery.params == "peer" else tree_bytes(params)
  if reduces_moments(config, sum(full)):
    left_out += saved_bytes
  return Sizes(
    params=full,
    outer=tuple(
      outer_bytes(layout.shapes(p))
      + merges.count_state_bytes(config, layout, p)
      for p in fragments
    ),
    answer=update,
    step=step,
    checkpoint=state_bytes + corrections,
    transfer=max(state_bytes - left_out, 0),
    snapshot=state_bytes + sum(full) + residuals + origins + corrections,
  )


@functools.lru_cache(_SHAPES_CACHED)
def _residual_bytes(codec: codecs.Codec | None, shapes: codecs.Shapes) -> int:
  if codec is None:
    return 0
  return tree_bytes(jax.eval_shape(lambda: codec.init(shapes)))


@functools.lru_cache(_SHAPES_CACHED)
def _optimizer_bytes(
  optimizer: optax.GradientTransformation, shapes: codecs.Shapes
) -> int:
  return tree_bytes(jax.eval_shape(optimizer.init, codecs.f32_specs(shapes)))


def tree_bytes(tree: object) -> int:
  """The bytes of a tree's arrays; plain Python numbers are not counted."""
  arrays = (x for x in jax.tree.leaves(tree) if hasattr(x, "dtype"))
  return sum(int(x.size) * x.dtype.itemsize for x in arrays)
