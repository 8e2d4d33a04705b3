"""Trains a copy of `experiments/plain_diloco.py` along a run's history.

The values of arrays do not steer a healthy run. So the event logs say when each
step, update and merge happens, and the copy says what is computed.

The run's `Program` is given the form of the plain file's inner step, and its
config is translated into the file's settings. A config that asks for something
the file cannot do is refused.
"""

import collections
import copy
import functools
import logging
import pathlib
import runpy
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Protocol

import jax
import jax.numpy as jnp
import numpy as np

from ddiloco.algo import spectral
from ddiloco.algo.coders import Shape
from ddiloco.algo.fragments import Layout, TensorSpec, named_leaves
from ddiloco.checks.replay import history as history_lib
from ddiloco.checks.replay import script
from ddiloco.config import Config, ConfigError, algorithms, derived
from ddiloco.config import sources as sources_lib
from ddiloco.config.codecs import TWO_BITS
from ddiloco.config.faults import Fault
from ddiloco.config.sources import Source
from ddiloco.engine import loading
from ddiloco.engine.data.claims import Feed
from ddiloco.engine.learner import squares as squares_lib
from ddiloco.engine.learner.token_count import make_count
from ddiloco.engine.plugins.importing import read_signature
from ddiloco.engine.ports import Program
from ddiloco.protocol import learner_types, numbering, syncer_types
from ddiloco.protocol.learner_options import Give
from ddiloco.protocol.messages import Commit
from ddiloco.report import numbering as numbering_lib
from ddiloco.report.workdir import EVALUATIONS, append_line, plain
from ddiloco.store.interface import Exchange

Tensors = dict[str, Any]  # by path; floating-point ones are NumPy arrays


class ProgramStep:
  """Steps on parameters and an optimizer's state that are dicts of arrays.

  The state has every leaf of the program's state that is not a parameter.
  """

  def __init__(self, program: Program) -> None:
    self.program, first = program, program.init()
    params = program.params(first)
    self._params_like, self._like = params, first
    marked = program.with_params(first, jax.tree.map(jnp.copy, params))
    own = set(map(id, jax.tree.leaves(program.params(marked))))
    self._params_paths = {k for k, x in named_leaves(marked) if id(x) in own}
    self.first_params, self.first_state = self._split(first)
    self._other_moments = _find_other_moments(first, self.first_params)

  def name_squares(self, state: Tensors) -> Tensors:
    """Returns other optimizers' squared gradients, named as Adam's are."""
    return {
      f"/nu/{k}": _compute_squares(kind, [state[x] for x in paths], shape)
      for k, (kind, paths, shape) in self._other_moments.items()
    }

  def make_batch(self, first: int, count: int, clock: int) -> tuple[Any, int]:
    """Returns the `batch` of a call, and its tokens."""
    batch = self.program.batch(first, count)
    return (batch, make_count(clock)), self.program.tokens(batch)

  def __call__(
    self, params: Tensors, state: Tensors, batch: tuple[Any, int]
  ) -> tuple[Tensors, Tensors]:
    """Takes an inner step."""
    whole = self.program.with_params(
      _fill(self._like, state), _fill(self._params_like, params)
    )
    return self._split(self.program.step(whole, *batch)[0])

  def evaluate(self, params: Tensors) -> Mapping[str, Any]:
    """Returns the program's held-out metrics, if it has any."""
    evaluate = getattr(self.program, "evaluate", None)
    return evaluate(_fill(self._params_like, params)) if evaluate else {}

  def _split(self, whole: object) -> tuple[Tensors, Tensors]:
    params = named_leaves(self.program.params(whole))
    others = (x for x in named_leaves(whole) if x[0] not in self._params_paths)
    return {k: _to_host(x) for k, x in params}, {
      k: _to_host(x) for k, x in others
    }


def _find_other_moments(
  state: object, params: Tensors
) -> dict[str, tuple[squares_lib.Kind, list[str], Shape]]:
  """Returns what gives a parameter's squares, unless the copy finds that."""
  paths = [path for path, _ in named_leaves(state)]
  specs = [TensorSpec(k, np.shape(x), "float32") for k, x in params.items()]
  found = zip(specs, squares_lib.find_squares(state, specs), strict=True)
  return {
    spec.path: (x.kind, [paths[i] for i in x.leaves], spec.shape)
    for spec, x in found
    if x and not paths[x.leaves[0]].endswith(f"/nu/{spec.path}")
  }


def _compute_squares(
  kind: squares_lib.Kind, arrays: Sequence[np.ndarray], shape: Shape
) -> np.ndarray:
  first, last = (np.asarray(arrays[i], np.float32) for i in (0, -1))
  if kind is not squares_lib.Kind.FACTORS:
    return np.square(first) if kind is squares_lib.Kind.MOMENTUM else first
  across, down = squares_lib.find_factored_axes(shape)
  rows, columns = np.expand_dims(first, across), np.expand_dims(last, down)
  mean = rows.mean(down, keepdims=True)
  return np.asarray(rows / np.where(mean > 0, mean, 1) * columns)


def _to_host(leaf: object) -> object:
  is_float = isinstance(leaf, jax.Array) and jnp.issubdtype(
    leaf.dtype, np.floating
  )
  return np.array(leaf) if is_float else leaf


def _fill(like: object, tensors: Tensors) -> Any:
  """Returns copies in the tree `like`, because a step may donate them."""
  leaves = []
  for path, old in named_leaves(like):
    new = tensors.get(path, old)
    if isinstance(old, jax.Array):
      if isinstance(new, np.ndarray | np.generic):
        new = np.array(new, old.dtype)
      where = old.sharding if old.committed else None
      leaves.append(jax.device_put(new, where, may_alias=False))
    else:
      leaves.append(copy.copy(new))
  return jax.tree.unflatten(jax.tree.structure(like), leaves)


_QUANTIZED = TWO_BITS, "int4"
# The values that the plain file has. A key without effect may have any.
_FOLLOWED = {
  "codec.up": (*_QUANTIZED, "bf16", "f32"),
  "codec.down": (*_QUANTIZED, "f32", "none"),
  "codec.block_size": (64,),
  "codec.scale": ("bf16",),
  "codec.rounding": ("nearest",),
  "merge.rule": ("rda", "average"),
  "merge.embedding_rule": ("average",),
  "merge.rda_scope": ("tensor",),
  "merge.weights": ("tokens",),
  "outer.name": ("sgd", "adaptive"),
  "outer.nesterov": (True,),
  "outer.schedule": ("constant",),
  "outer.warmup": (0,),
  "outer.restart_every": (0,),
  "outer.spectral_block": (64,),
  "inner.on_overwrite": ("keep",),
  "recovery.params": ("commit",),
  "sync.anchor": ("current",),
  "sync.blend": (0.0,),
  "sync.close_rule": ("",),
  "sync.correction": ("",),
  "sync.eager": (False,),
}
_CHANGING_VALUES = "nan", "outlier"
# Each field of the plain file's `Settings`, its default there, and its key.
_FIELDS = {
  "outer_rate": (1.0, "outer.learning_rate"),
  "momentum": (0.5, "outer.momentum"),
  "rda": (True, "merge.rule"),
  "spectral": (True, "outer.spectral"),
  "int4": (True, "codec.down"),
  "embeddings": ("embed", "merge.embedding_pattern"),
}
_logger = logging.getLogger("ddiloco")


def check(config: Config, faults: Iterable[Fault]) -> None:
  """Raises `ConfigError` for whatever a copy would silently ignore."""
  found = list(_list_unfollowed(config))
  found += [f"the fault {x.what}" for x in faults if x.what in _CHANGING_VALUES]
  if found:
    raise _make_refusal("; ".join(found))


def _list_unfollowed(config: Config) -> Iterator[str]:
  followed: dict[str, tuple[object, ...]] = dict(_FOLLOWED)
  if config.codec.up != "f32" and not derived.is_kept(config):
    followed["codec.error_feedback"] = (False,)
  if config.codec.down in _QUANTIZED:
    followed["codec.down_error_feedback"] = (True,)
  fixed = algorithms.ALGORITHMS[config.algorithm].fixed
  values = derived.list_in_effect(config) | dict(fixed)
  for key, allowed in followed.items():
    if values.get(key, allowed[0]) not in allowed:
      wanted = " or ".join(map(repr, allowed))
      yield f"{key} = {values[key]!r} (it has {wanted})"


def _make_refusal(what: str) -> ConfigError:
  return ConfigError(
    f"a copy of the plain file cannot follow {what}. Change that, and put your "
    "own rule into the copy. Or train with --compute=jax."
  )


def list_fragments(config: Config, layout: Layout) -> list[list[str]]:
  """Returns the paths in each fragment; raises `ConfigError`."""
  fragments = []
  for p in range(layout.num_fragments):
    pieces = layout.pieces(p)
    if any(piece.axis is not None for piece in pieces):
      cutting = config.sync.fragmentation
      raise _make_refusal(
        f"sync.fragmentation = {cutting!r}, which cuts tensors"
      )
    kinds = filter(None, spectral.of_fragment(config, layout, p))
    if any(x.layer_axis is not None for x in kinds):
      raise _make_refusal(
        "outer.spectral on stacked layers (model.scan_layers)"
      )
    fragments.append([layout.tensors[piece.tensor].path for piece in pieces])
  return fragments


def list_for_syncer(config: Config) -> dict[str, Any]:
  """Returns the fields of the plain file's `Settings`."""
  return {
    "outer_rate": config.outer.learning_rate,
    "momentum": config.outer.momentum,
    "rda": config.merge.rule == "rda",
    "spectral": config.outer.spectral,
    "int4": config.codec.down in _QUANTIZED,
    "embeddings": config.merge.embedding_pattern,
  }


def configure(names: Mapping[str, Any], config: Config) -> None:
  """Gives a copy H, the updates' codec and the options; `ConfigError`."""
  learner, is_bf16 = names["Learner"], config.codec.up == "bf16"
  if is_bf16 and not hasattr(learner, "bf16"):
    raise _make_refusal("codec.up = 'bf16', because its Learner has no bf16")
  has_two_bits = TWO_BITS in (config.codec.up, config.codec.down)
  if has_two_bits and not hasattr(learner, "two_bits"):
    raise _make_refusal(
      f"the codec {TWO_BITS}, because its Learner has no two_bits (it has "
      "codec.up = codec.down = 'int4')"
    )
  for name, default, key, value in (
    ("interval", 24, "sync.interval_steps", config.sync.interval_steps),
    ("bf16", False, "codec.up", is_bf16),
  ):
    if getattr(learner, name, default) not in (default, value):
      _warn_of_edit(f"Learner.{name}", key)
    setattr(learner, name, value)
  names.get("OPTIONS", {}).update(config.to_dict()["options"])


def warn_of_unread_options(text: str, config: Config) -> None:
  """Names the options that the source of a copy does not mention."""
  if config.program == Config().program:  # Other programs have their own.
    for name in config.options:
      if f'"{name}"' not in text.replace("'", '"') or "OPTIONS" not in text:
        _logger.warning('The copy does not read OPTIONS["%s"].', name)


def choose_edits(kind: type, config: Config) -> dict[str, object]:
  """Returns the edited defaults of a copy's `Settings`, and logs their effect.

  An edit wins over the config, unless the user has set its key.
  """
  edits, sources = {}, sources_lib.decode(config.sources)
  for name, value in _list_edits(kind).items():
    key = _FIELDS[name][1]
    if sources.get(key) is Source.USER:
      _warn_of_edit(f"Settings.{name}", key)
    else:
      edits[name] = value
      _logger.warning(
        "The copy's Settings.%s = %r replaces the config's %s, which the "
        "report still shows.",
        *(name, value, key),
      )
  return edits


def _list_edits(kind: type) -> dict[str, object]:
  return {
    name: x.default
    for name, x in read_signature(kind).parameters.items()
    if name in _FIELDS and x.default not in (x.empty, _FIELDS[name][0])
  }


def _warn_of_edit(what: str, key: str) -> None:
  _logger.warning(
    "The copy's edit of %s has no effect, because %s decides.", what, key
  )


Log = history_lib.Life
Update = object  # whatever the copy's learners send
# The round, the fragment, the learner, its start and the attempt.
UpdateId = tuple[int, int, int, int, int]


class Learner(Protocol):
  """The copy's `Learner`."""

  name: int
  state: Tensors
  params: Tensors
  two_bits: bool

  def step(self, batch: object, tokens: int) -> None:
    """Takes an inner step."""

  def send(self, p: int) -> Update:
    """Returns an update of fragment p."""

  def apply(
    self, p: int, version: Tensors, merged: Update | None, keeps: bool
  ) -> None:
    """Takes a version of fragment p."""


def prepare(
  path: str, config: Config, faults: Iterable[Fault], workdir: pathlib.Path
) -> Callable[[Exchange], None]:
  """Checks a copy and a run; returns what trains it along the run's exchange.

  Raises:
    ConfigError: The file is no copy, or cannot follow this config.
  """
  check(config, faults)
  file = pathlib.Path(path).expanduser()
  try:
    names = runpy.run_path(str(file))
  except (OSError, SyntaxError) as error:
    raise ConfigError(f"--compute={path} cannot be run: {error}") from error
  needed = "Learner", _name_syncer(config), "Settings"
  if missing := [name for name in needed if name not in names]:
    raise ConfigError(
      f"--compute={path} lacks {', '.join(missing)}. Start from a copy of "
      "experiments/plain_diloco.py."
    )
  warn_of_unread_options(file.read_text("utf-8", "replace"), config)
  training = Training(names, config, str(workdir / "cache"))

  def train(exchange: Exchange) -> None:
    for line in training.follow(history_lib.load(exchange)):
      append_line(workdir / EVALUATIONS, line)

  return train


def _name_syncer(config: Config) -> str:
  return "AdaptiveSyncer" if config.outer.name == "adaptive" else "Syncer"


class Training:
  """One run of a copy. Each log advances until it needs another's result."""

  def __init__(
    self, names: Mapping[str, Any], config: Config, cache_dir: str
  ) -> None:
    """Takes the names that the copy defines."""
    self._names, self._config = names, config
    configure(names, config)
    fields = list_for_syncer(config) | choose_edits(names["Settings"], config)
    model = loading.load_model(config, None, cache_dir)
    if hasattr(model.program, "check"):
      model.program.check()
    self.fragments = list_fragments(config, model.layout)
    self._evaluator = ProgramStep(model.program)
    self._load = functools.cache(
      lambda m: ProgramStep(loading.load_program(config, m, cache_dir))
    )
    self._first = first = self._evaluator.first_params
    make_syncer = names[_name_syncer(config)]
    self.syncer = make_syncer(dict(first), names["Settings"](**fields))
    self._updates: dict[UpdateId, Update] = {}
    self._states: dict[tuple[int, ...], Tensors] = {}  # for later starts
    self._versions: dict[tuple[int, int], Tensors] = {}  # by round and fragment
    self._uses = collections.Counter[
      tuple[int, int]
    ]()  # that are still to come
    self._wanted: set[tuple[int, ...] | None] = set()  # of those states
    self._round, self._progress = 0, 0

  def send(self, learner: Learner, key: UpdateId) -> Update:
    """Returns a learner's new update."""
    learner.state |= self._load(key[2]).name_squares(learner.state)
    learner.two_bits = self._has_two_bits(self._config.codec.up, key[0])
    return copy.deepcopy(learner.send(key[1]))

  def merge(self, t: int, p: int, updates: Sequence[Update]) -> Tensors:
    """Returns version t of fragment p."""
    self.syncer.two_bits = self._has_two_bits(self._config.codec.down, t)
    version: Tensors = self.syncer.merge(self.fragments[p], updates)
    return version

  def _has_two_bits(self, codec: str, t: int) -> bool:
    return codec == TWO_BITS and not loading.is_in_codec_warmup(self._config, t)

  def follow(self, history: history_lib.History) -> Iterator[dict[str, Any]]:
    """Trains to the run's end, and yields the lines of its evaluations."""
    learners = [x for x in history.lives if x.learner is not None and x.records]
    for log in learners:
      self._wanted.add(_find_source(log))
      self._uses.update(
        x for item in _list_items(log) for x in _list_uses(item)
      )
    waiting = list(map(self._run_learner, learners))
    every, evaluated = self._config.eval.every_rounds, 0
    yield from self._evaluate(0, 0, history.lives[0].header.started_unix_ns)
    merges = dict(_list_merges(history))
    warmup = numbering.get_warmup(history.newest)
    for commit in script.redecide(history):
      merge, unix_ns = merges[commit.epoch, commit.round]
      keys = _list_updates(merge)
      while not all(x in self._updates for ids in keys.values() for x in ids):
        before = self._progress
        waiting = [run for run in waiting if next(run, False)]
        assert self._progress > before, f"round {merge.round} lacks an update"
      self._commit(merge, keys, commit)
      round_ = numbering.count_rounds(warmup, self._round)
      is_due = every and round_ >= evaluated + every
      if is_due or self._round == history.newest.round:
        evaluated = round_
        yield from self._evaluate(round_, commit.tokens, unix_ns)

  def _commit(
    self,
    merge: syncer_types.Merge,
    keys: Mapping[int, Sequence[UpdateId]],
    commit: Commit,
  ) -> None:
    self._round = t = merge.round
    for p, ids in keys.items():
      version = self.merge(t, p, [self._updates[key] for key in ids])
      # In a grouped round, each fragment's version has a number of its own.
      number = commit.fragments[p].version
      if self._uses[number, p]:
        self._versions[number, p] = copy.deepcopy(version)
    self._updates = {k: x for k, x in self._updates.items() if k[0] > t}

  def _evaluate(
    self, round_: int, tokens: int, unix_ns: int
  ) -> Iterator[dict[str, Any]]:
    if metrics := self._evaluator.evaluate(self.syncer.params):
      commit = numbering_lib.locate(self._round, round_)
      where = {"of": "syncer", **commit, "tokens": tokens}
      yield {"unix_ns": unix_ns, **where, **plain(metrics)}

  def _take_version(self, t: int, p: int) -> Tensors:
    if not t:
      return {path: self._first[path].copy() for path in self.fragments[p]}
    self._uses[t, p] -= 1
    is_last = not self._uses[t, p]
    return (
      self._versions.pop((t, p))
      if is_last
      else copy.deepcopy(self._versions[t, p])
    )

  def _run_learner(self, log: Log) -> Iterator[bool]:
    """Performs one start of a learner, and yields whenever it must wait."""
    m, start = log.learner or 0, log.incarnation
    while (source := _find_source(log)) and source not in self._states:
      yield True
    inner = self._load(m)
    state = self._states[source] if source else inner.first_state
    is_quantized = self._config.codec.up in _QUANTIZED
    learner: Learner = self._names["Learner"](
      inner, copy.deepcopy(state), self.fragments, is_quantized
    )
    learner.name = m
    frozen = self._first.keys() - set().union(*self.fragments)
    learner.params.update({path: self._first[path] for path in frozen})
    feed, sender = Feed(inner.program), _Sender()
    for item in _list_items(log):
      while any(t > self._round for t, _ in _list_uses(item)):
        yield True
      self._progress += 1
      match item:
        case learner_types.Step():
          learner.step(*self._make_batch(inner, feed, item))
        case learner_types.Encode():
          keys = {
            x.fragment: (item.round, x.fragment, m, start, item.attempt)
            for x in item.contributions
          }
          if not sender.repeat(item):
            sender.note(item, {p: self.send(learner, keys[p]) for p in keys})
          self._updates |= {keys[p]: x for p, x in sender.newest.items()}
        case learner_types.Settle():
          sender.settle(item)
        case learner_types.Joined() | learner_types.ApplyFragments():
          keeps = getattr(item, "keeps", False)
          for t, p in _list_uses(item):
            merged = sender.merged.pop(p, None)
            learner.apply(p, self._take_version(t, p), merged, keeps)
        case learner_types.Checkpoint() | Give():
          if (m, start, item.step) in self._wanted:
            self._states[m, start, item.step] = copy.deepcopy(learner.state)

  def _make_batch(
    self, inner: ProgramStep, feed: Feed, step: learner_types.Step
  ) -> tuple[object, int]:
    count = step.samples or inner.program.samples_per_step
    feed.changed_by(step, count)
    feed.select(step.first_sample, count)
    by_tokens = self._config.inner.clock == "tokens"
    clock = step.run_tokens if by_tokens else step.seen - step.lead
    return inner.make_batch(step.first_sample, count, clock)


class _Sender:
  """The updates of one start of a learner, until their versions arrive."""

  def __init__(self) -> None:
    self._open: dict[tuple[int, int], tuple[object, dict[int, Update]]] = {}
    self.merged: dict[int, Update] = {}  # by fragment
    self.newest: dict[int, Update] = {}

  def repeat(self, command: learner_types.Encode) -> bool:
    """Takes the previous attempt's updates, if this is only a retry of it."""
    before, updates = self._open.get(
      (command.round, command.attempt - 1), (0, {})
    )
    is_retry = not command.replaces and before == command.contributions
    if is_retry:
      self.note(command, updates)
    return is_retry

  def note(
    self, command: learner_types.Encode, updates: dict[int, Update]
  ) -> None:
    """Keeps an attempt's updates until its round is decided."""
    self._open[command.round, command.attempt] = command.contributions, updates
    self.newest = updates

  def settle(self, command: learner_types.Settle) -> None:
    """Notes which attempt, if any, was merged."""
    self.merged |= self._open.get((command.round, command.attempt), (0, {}))[1]
    self._open = {k: x for k, x in self._open.items() if k[0] != command.round}


def _list_items(log: Log) -> Iterator[object]:
  for record in log.records:
    yield from (record.event, *record.commands)


def _list_uses(item: object) -> list[tuple[int, int]]:
  """Returns the rounds and fragments of the versions that an item applies."""
  if isinstance(item, learner_types.Joined):
    return [(t, p) for p, (t, _) in enumerate(item.versions)]
  if isinstance(item, learner_types.ApplyFragments):
    return [(item.round, p) for p in item.fragments]
  return []


def _find_source(log: Log) -> tuple[int, ...] | None:
  """Returns the learner, start and step whose optimizer state it began with."""
  if log.header.restored is not None:
    return log.learner or 0, *log.header.restored
  return log.header.donor


def _list_merges(
  history: history_lib.History,
) -> Iterator[tuple[tuple[int, int], tuple[syncer_types.Merge, int]]]:
  """Yields each merge and its Unix time, by the syncer's epoch and round."""
  for log in (x for x in history.lives if x.learner is None):
    offset_ns = log.header.started_unix_ns - log.header.started_ns
    for record in log.records:
      for x in record.commands:
        if isinstance(x, syncer_types.Merge):
          yield (log.incarnation, x.round), (x, offset_ns + record.now_ns)


def _list_updates(merge: syncer_types.Merge) -> dict[int, list[UpdateId]]:
  keys = collections.defaultdict(list)
  for x in merge.counted:
    for p in (offer.fragment for offer in x.contributions):
      keys[p].append((merge.round, p, x.learner, x.incarnation, x.attempt))
  return keys
