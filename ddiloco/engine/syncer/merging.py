"""What the syncer computes for one fragment in a round, at every size.

1. It decodes the updates and merges them into the outer gradient, with the
   weights and rules that the config names.
2. `algo.spectral` equalizes the singular values of the gradient's matrices, if
   that is on.
3. `engine.syncer.stepping` takes the outer step and encodes it for the
   learners.

Steps 1 and 3 run on flat chunks of one size, see `algo.partition`, and step 2
on slabs of matrices. Each step runs its parts in parallel, and no bit depends
on the number of threads. Beside them, `algo.agreement` measures the updates and
the step for the operator, and steps 1 and 3 may report figures of their own.

The threads run in parallel because XLA, NumPy and the checksums all release
Python's global lock. Fragments with the same shapes and merge rules share one
`FragmentRound`.

A user's weights may have any sum. Every rule gets them divided by that sum, and
its result is multiplied by it. A discount therefore has the same effect with
every rule, and also on a round's only update.

With `outer.name = "adaptive"`, step 1 weighs each value by `algo.importance`.
Then `algo.adaptive` looks at the whole tensors, and chooses the strength of
step 2 and the scale and momentum of step 3. It has a state, as a user's weights
or rule may. A version's `outer` is then the pair of that state and the
optimizer's, which are stored and recomputed as one.
"""

import concurrent.futures
import functools
import math
import os
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
import optax

from ddiloco.algo import (
  adaptive,
  agreement,
  merge,
  own_rules,
  partition,
  persistence,
  spectral,
)
from ddiloco.algo.codec_state import CodecWithState
from ddiloco.algo.codecs import Codec, Payload, Shapes, num_bytes
from ddiloco.algo.merge import Answer, Merged, Merger, token_weights
from ddiloco.algo.own_rules import Facts, OwnRule, OwnWeights
from ddiloco.algo.partition import Chunk, Grid
from ddiloco.algo.spectral import Matrices
from ddiloco.config import CodecConfig, OuterConfig
from ddiloco.config.codecs import uses
from ddiloco.engine.model_size import THREADS_FROM_VALUES
from ddiloco.engine.plugins import merges
from ddiloco.engine.syncer import reporting
from ddiloco.engine.syncer.buffer_pool import BufferPool
from ddiloco.engine.syncer.stepping import Stepper, Tensors, Version
from ddiloco.protocol.figures import MERGE, OUTER, WEIGHTS
from ddiloco.protocol.messages import Counted

_F32_MAX = float(np.finfo(np.float32).max)
_I32_MAX = int(np.iinfo(np.int32).max)


class MergeState(NamedTuple):
  """What is kept for a fragment's whole tensors. It is usually empty."""

  weights: tuple[Any, ...]  # arrays or their specs, by tensor
  rules: tuple[Any, ...]  # the same, by tensor that has a user's rule
  adaptation: adaptive.State | None = None


def compute_factors(
  index: int, counted: Sequence[Counted]
) -> tuple[Sequence[float], Sequence[float]]:
  """Returns the updates' default weights, and their scales unless all are 1."""
  offers = [item.contributions[index] for item in counted]
  weights = token_weights([(x.tokens, x.steps) for x in offers])
  if not any(item.scale for item in counted):
    return weights, ()
  lowered = np.multiply(weights, [item.weight or 1.0 for item in counted])
  scales = [item.scale or 1.0 for item in counted]
  return (lowered / lowered.sum()).tolist(), scales


def collect_facts(
  t: int, index: int, counted: Sequence[Counted], interval: int
) -> Facts:
  """Describes the updates of round t's `index`-th fragment.

  Everything comes from the commit's record, so that a syncer that takes over
  and a replay find the same values.
  """
  offers = [item.contributions[index] for item in counted]
  losses = [x.loss if isinstance(x.loss, float) else np.nan for x in counted]
  return Facts(
    round=np.array(t, np.int32),
    learners=np.array([min(x.learner, _I32_MAX) for x in counted], np.int32),
    # Rules divide by these, and a loop that leaves may send an empty update.
    tokens=_to_f32([max(x.tokens, 1) for x in offers]),
    steps=_to_f32([max(x.steps, 1) for x in offers]),
    # A fragment is merged once in every interval.
    ages=_to_f32([(t - 1 - x.anchor) // interval for x in offers]),
    losses=_to_f32(losses),
  )


def _to_f32(values: Sequence[float]) -> np.ndarray:
  """Clips what a learner has reported to the range of f32; NaN stays."""
  clipped = [min(max(x, -_F32_MAX), _F32_MAX) for x in values]
  return np.array(clipped, np.float32)


class FragmentMerger:
  """The merge of fragments of one kind. It holds no arrays."""

  def __init__(
    self,
    codec: Codec,
    shapes: Shapes,
    rules: Sequence[str | OwnRule],
    weights: tuple[OwnWeights, ...],
    rda_scope: str,
    grid: Grid,
    by_need: bool = False,
  ) -> None:
    """Takes each tensor's rule, and its weights or () for the default ones.

    With `by_need`, the rule "average" weighs values by the updates' sizes.
    """
    self._by_need = by_need
    self._codec, self._shapes, self._weights = codec, shapes, weights
    self._own = {i: x for i, x in enumerate(rules) if isinstance(x, OwnRule)}
    names = {i: x for i, x in enumerate(rules) if isinstance(x, str)}
    self._built_in = list(names)
    built_in = tuple(shapes[i] for i in names), list(names.values())
    self._merger = Merger(codec, *built_in, rda_scope, grid)
    self.state_specs = MergeState(
      tuple(x.state for x in weights),
      tuple(x.state for x in self._own.values()),
    )

  def init(self) -> MergeState:
    """Returns the state before the first merge."""
    return MergeState(
      tuple(x.init() for x in self._weights),
      tuple(x.init() for x in self._own.values()),
    )

  def merge(
    self,
    updates: Sequence[Answer],
    defaults: Sequence[float],
    state: MergeState,
    facts: Facts,
    scales: Sequence[float] = (),
    run: partition.Map = partition.map_serially,
  ) -> tuple[Merged, MergeState, reporting.Reports]:
    """Returns the outer gradient, the next state and the figures of tensors.

    Raises:
      ConfigError: A user's function gives values that cannot be used.
    """
    reports: reporting.Reports = []
    shares = np.repeat(np.array(defaults)[:, None], len(self._shapes), axis=1)
    totals, weight_states = np.ones(len(self._shapes)), state.weights
    if self._weights:
      inputs = self._weights, defaults, state.weights, facts
      weights, weight_states, of_tensors = own_rules.weigh(*inputs)
      for figures in of_tensors:
        reports += reporting.name_source(WEIGHTS, figures.items())
      totals = weights.sum(axis=0)
      np.divide(weights, totals, out=shares, where=totals > 0)
    merged, squares = self._merger.merge(
      list(map(self._select_built_in, updates)),
      shares[:, self._built_in],
      scales,
      defaults if self._by_need else (),
      run,
    )
    rule_states = []
    for (i, rule), old in zip(self._own.items(), state.rules, strict=True):
      parts = [update.payload[i] for update in updates]
      tensor, new, figures = own_rules.merge(
        rule, self._codec, parts, shares[:, i].tolist(), old, facts, scales
      )
      merged.insert(i, np.array(tensor))
      rule_states.append(new)
      reports += reporting.name_source(MERGE, figures.items())
    for i, own in enumerate(self._weights):
      merged[i] = np.array(own_rules.scale(own, merged[i], float(totals[i])))
    result = Merged(merged, {self._built_in[i]: x for i, x in squares.items()})
    state = state._replace(weights=weight_states, rules=tuple(rule_states))
    return result, state, reports

  def compile(self) -> None:
    """Compiles `merge`, without allocating tensors.

    Users' functions are compiled again for each new number of updates.
    """
    self._merger.compile(self._by_need)
    for rule in self._own.values():
      own_rules.compile_rule(rule, self._codec, 1)
    if self._weights:
      own_rules.compile_weights(self._weights, self._shapes)

  def _select_built_in(self, update: Answer) -> Answer:
    payload = tuple(update.payload[i] for i in self._built_in)
    sizes = tuple(x for i, x in enumerate(update.sizes) if i not in self._own)
    return Answer(payload, update.norms[self._built_in], sizes)


def count_threads() -> int:
  """The number of threads that this process may compute with, as XLA does."""
  if given := os.environ.get("PJRT_NPROC"):
    return max(int(given), 1)
  return os.process_cpu_count() or 1


def map_in_threads[Item, Result](
  function: Callable[[Item], Result], items: Sequence[Item], threads: int
) -> list[Result]:
  """The function's results, in order. No thread outlives the call.

  If a task raises, the tasks that have not started are cancelled.
  """
  if min(threads, len(items)) <= 1:
    return list(map(function, items))
  with concurrent.futures.ThreadPoolExecutor(threads, "merge") as pool:
    return list(pool.map(function, items))


# The outer optimizers that run on chunks. Any other one is given all tensors of
# a fragment at once. That includes Adam, which may turn padding into NaN.
_CHUNKWISE = ("sgd", "adaptive", "delayed_nesterov")
# They use a core while another thread waits for Python's lock or for XLA.
_SPARE_THREADS = 2


class FragmentKind(NamedTuple):
  """Everything that decides which programs a fragment's round runs."""

  shapes: Shapes
  rules: tuple[str | OwnRule, ...]  # of each tensor
  weights: tuple[OwnWeights, ...]  # of each; (): the default weights
  matrices: tuple[Matrices | None, ...]  # of each; None: no spectral step
  rda_scope: str
  up: Codec
  down: Codec | None
  grid: Grid
  codec: CodecConfig
  outer: OuterConfig
  options: str  # of a user's outer optimizer, as JSON
  device: jax.Device | None  # None: JAX's default


class Round(NamedTuple):
  """The inputs of one round."""

  number: int
  answers: Sequence[merge.Answer]
  weights: Sequence[float]  # of the updates
  words: np.ndarray  # the seed of stochastic rounding
  facts: Facts  # for users' weights and rules
  scales: Sequence[float] = ()  # of the updates' values; (): all are 1


class FragmentRound:
  """The computations for fragments of one kind. It holds no arrays."""

  def __init__(self, kind: FragmentKind) -> None:
    """Raises `ConfigError` if the outer optimizer cannot step on it."""
    self._kind, shapes = kind, kind.shapes
    by_need = kind.outer.name == "adaptive"
    rules = kind.rules, kind.weights, kind.rda_scope
    self._merger = FragmentMerger(kind.up, shapes, *rules, kind.grid, by_need)
    self._stepper = Stepper(kind.outer, kind.down, kind.options)
    self._chunks: list[Chunk] | None = None  # of the outer step
    if _steps_in_chunks(kind):
      self._chunks = partition.divide(shapes, kind.down, kind.grid)
    self._decoder = partition.Decoder(kind.up, shapes, kind.grid)
    self.meter = agreement.Meter(kind.up, shapes, kind.grid)
    self._is_large = sum(map(math.prod, shapes)) >= THREADS_FROM_VALUES
    self._warm = False
    merge_specs = self._merger.state_specs._replace(
      adaptation=jax.eval_shape(self._init_adaptation)
    )
    self._has_merge_state = bool(jax.tree.leaves(merge_specs))
    self._step_specs = specs = self._stepper.specs(shapes)
    outer = self._join_states(merge_specs, specs.outer)
    self.specs = specs._replace(outer=outer)

  def first(self, params: Tensors) -> Version:
    """Version 0, with these parameters."""
    params = tuple(np.asarray(x, order="C") for x in params)  # for flat views
    residual = tuple(np.zeros(x.shape, x.dtype) for x in self.specs.residual)
    with jax.default_device(self._kind.device):
      if isinstance(down := self._kind.down, CodecWithState):
        residual = jax.device_get(down.init(self._kind.shapes))
      merge_state = jax.device_get(self._merger.init())
    merge_state = merge_state._replace(adaptation=self._init_adaptation())
    outer = self._join_states(merge_state, self._stepper.init(params))
    return Version(params, outer, residual)

  def upgrade(self, stored: bytes) -> bytes:
    """Returns a stored outer state, with the fields that format 16 lacks."""
    merge_specs, _ = self._split_states(self.specs.outer)
    if merge_specs.adaptation is None:
      return stored
    added = num_bytes(merge_specs.adaptation.deviations)
    missing = num_bytes(self.specs[1:]) - len(stored)
    # Under another schedule, a state may have a counter more or less.
    if abs(missing - added) > np.int32().nbytes:
      return stored
    at, view = num_bytes(merge_specs) - added, memoryview(stored)
    return b"".join([view[:at], bytes(added), view[at:]])

  def detach(self, loaded: optax.OptState) -> optax.OptState:
    """Returns a loaded outer state with a copy of the merge's own state.

    A round may pass that on unchanged. As a view, it would keep all the stored
    bytes in memory, long after the rest of them have been replaced.
    """
    merge_state, outer = self._split_states(loaded)
    return self._join_states(jax.tree.map(np.array, merge_state), outer)

  def step(
    self, old: Version, inputs: Round, buffers: BufferPool
  ) -> tuple[Version, Payload | None, agreement.Sums, reporting.Reports]:
    """The version after a round, the encoded step to it, if any, and figures.

    It leaves `old` as it is, because another syncer may win the commit.
    """
    state, outer = self._split_states(old.outer)
    old = old._replace(outer=outer)
    updates, sample = inputs.answers, self.meter.draw(inputs.number)
    with jax.default_device(self._kind.device):
      merged, state, reports = self._merger.merge(
        updates, inputs.weights, state, inputs.facts, inputs.scales, self._run
      )
      gradient = merged.tensors
      sums = self.meter.compare(sample, [x.payload for x in updates], gradient)
      coefficients, state = self._adapt(state, outer, merged, inputs)
      if share := float(coefficients.spectral_share) if coefficients else 1.0:
        spectral.equalize(gradient, self._kind.matrices, share, self._run)
      new, payload = results = self._allocate(buffers)
      self._take_step(old, gradient, inputs, coefficients, results)
    for array in jax.tree.leaves(new):
      array.flags.writeable = False
    squares = self.meter.sum_step_squares(sample, old.params, new.params)
    sums = sums._replace(step_squares=squares)
    reports = _report_step(new.outer, coefficients) + reports
    outer = self._join_states(jax.device_get(state), new.outer)
    new = new._replace(outer=outer)
    return new, payload if self._kind.down else None, sums, reports

  def measure(self, payload: Payload) -> tuple[np.ndarray, float]:
    """Returns an update's norms and its peak; see `partition.Decoder`."""
    with jax.default_device(self._kind.device):
      return self._decoder.measure(payload)

  def warm_up(self) -> None:
    """Compiles all that a round needs, from shapes and once in a process."""
    if self._warm:
      return
    with jax.default_device(self._kind.device):
      self._decoder.compile(measures=True)
      self._merger.compile()
      self.meter.compile()
      if self._chunks is None:
        self._stepper.compile(self._kind.shapes)
      for chunk in partition.list_kinds(self._chunks or ()):
        self._stepper.compile((chunk.sides,), is_chunk=True)
    self._warm = True

  def _take_step(
    self,
    old: Version,
    gradient: Sequence[np.ndarray],
    inputs: Round,
    coefficients: adaptive.Coefficients | None,
    results: tuple[Version, Payload],
  ) -> None:
    """Writes the next version and the encoded step into `results`."""
    t, words, step = inputs.number, inputs.words, self._stepper.step
    if not self._chunks:
      whole = step(old, tuple(gradient), t, words, coefficients)
      jax.tree.map(np.copyto, results, whole)
      return
    # Each of these is a tuple of tensors, or a counter that all chunks share.
    sources, structure = jax.tree.flatten(old, _is_tensors)
    targets = jax.tree.leaves(results[0], _is_tensors)

    def step_chunk(chunk: Chunk) -> None:
      packed = ((chunk.pack(x),) if _is_tensors(x) else x for x in sources)
      own = coefficients and _spread(coefficients, chunk)
      before = jax.tree.unflatten(structure, packed)
      descent = (chunk.pack(gradient),)
      after, parts = step(before, descent, t, words, own, is_chunk=True)
      for target, values in zip(targets, jax.tree.leaves(after), strict=True):
        if _is_tensors(target):
          chunk.unpack(values, target)
        else:
          np.copyto(target, values)
      for part in parts:
        chunk.unpack_part(part, results[1])

    self._run(step_chunk, self._chunks)

  def _init_adaptation(self) -> adaptive.State | None:
    if self._kind.outer.name != "adaptive":
      return None
    return adaptive.init_state(len(self._kind.shapes))

  def _adapt(
    self,
    state: MergeState,
    outer: optax.OptState,
    merged: Merged,
    inputs: Round,
  ) -> tuple[adaptive.Coefficients | None, MergeState]:
    """Returns the adaptive step's coefficients, if any, and the next state."""
    if state.adaptation is None:
      return None, state
    norms = np.array([update.norms for update in inputs.answers], np.float64)
    scales = np.array(inputs.scales or [1.0] * len(norms))
    norms *= scales[:, None]
    steps, adaptation = float(inputs.facts.steps.max()), state.adaptation

    def read(m: int) -> list[np.ndarray]:
      samples = self.meter.read_fixed(inputs.answers[m].payload)
      return samples if scales[m] == 1 else [scales[m] * x for x in samples]

    if len(inputs.answers) > 1:
      learners = inputs.facts.learners.tolist()
      deviations = persistence.update(
        adaptation.deviations, read, learners, inputs.weights, steps
      )
      adaptation = adaptation._replace(deviations=deviations)
    updates = adaptive.Updates(
      norms, inputs.weights, steps, merged.plain_squares
    )
    coefficients, adaptation = adaptive.choose_coefficients(
      adaptation, outer, merged.tensors, updates, self._kind.outer, self._run
    )
    return coefficients, state._replace(adaptation=adaptation)

  def _join_states(
    self, merge_state: MergeState, outer: optax.OptState
  ) -> optax.OptState:
    """The optimizer's state comes last, because steering may append to it."""
    return (merge_state, outer) if self._has_merge_state else outer

  def _split_states(self, joined: Any) -> tuple[MergeState, optax.OptState]:
    if not self._has_merge_state:
      return self._merger.state_specs, joined  # It has no arrays.
    merge_state, outer = joined
    return merge_state, outer

  def _run[Item, Result](
    self, compute: Callable[[Item], Result], tasks: Sequence[Item]
  ) -> list[Result]:
    def on_device(task: Item) -> Result:
      with jax.default_device(self._kind.device):  # Each thread has its own.
        return compute(task)

    cores = count_threads() if self._is_large else 1
    threads = cores + _SPARE_THREADS if cores > 1 else 1
    return map_in_threads(on_device, tasks, threads)

  def _allocate(self, buffers: BufferPool) -> tuple[Version, Payload]:
    """Uninitialised arrays for a round's results."""
    leaves, structure = jax.tree.flatten(self._step_specs)
    version = Version(*jax.tree.unflatten(structure, buffers.allocate(leaves)))
    down = self._kind.down
    specs = down.payload_spec(self._kind.shapes) if down else ()
    return version, jax.tree.map(lambda x: np.empty(x.shape, x.dtype), specs)


def _report_step(
  state: optax.OptState, coefficients: adaptive.Coefficients | None
) -> reporting.Reports:
  """Returns the adaptive step's coefficients, or another step's figures."""
  if coefficients:
    figures = [("momentum", x) for x in coefficients.momenta]
    figures += [("scale", x) for x in coefficients.scales]
    return reporting.name_source(OUTER, figures)
  return reporting.name_source(OUTER, merges.read_figures(state))


def _spread(
  coefficients: adaptive.Coefficients, chunk: Chunk
) -> adaptive.Coefficients:
  """Returns the coefficients of a chunk's rows, as those of one tensor."""
  momenta, scales = chunk.spread(np.array(coefficients[:2]))[:, None, :, None]
  return coefficients._replace(momenta=momenta, scales=scales)


def _steps_in_chunks(kind: FragmentKind) -> bool:
  down, is_random = kind.down, kind.codec.rounding == "stochastic"
  # Random bits are drawn for a whole tensor, by its place in the fragment.
  needs_tensors = down is not None and (
    down.coder.needs_shape or (is_random and uses(down.name, "rounding"))
  )
  return kind.outer.name in _CHUNKWISE and not needs_tensors


def _is_tensors(node: object) -> bool:
  """Whether a node of a version has one array for each tensor."""
  return type(node) is tuple and bool(node) and not isinstance(node[0], tuple)


# Made once for all the syncer's incarnations that one process runs.
fragment_round = functools.cache(FragmentRound)
