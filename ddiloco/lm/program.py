"""The language model as a `Program`: what the engine runs."""

import dataclasses
import functools
import logging
import math
from collections.abc import Callable, Generator, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx
from jax.experimental import mesh_utils
from jax.sharding import AbstractMesh, AxisType, Mesh

from ddiloco.algo.fragments import Piece
from ddiloco.config import (
  Config,
  ConfigError,
  ModelConfig,
  derived,
  island_mesh,
  learner_value,
)
from ddiloco.config.batches import count_microbatches
from ddiloco.engine.arrays.placing import put
from ddiloco.engine.data.epochs import Epoch
from ddiloco.engine.data.record import Record, Run
from ddiloco.lm import extensions, families, flops, scoring
from ddiloco.lm.corpus import _open_data, _run_tokenizer
from ddiloco.lm.data import Batch, Data, optional_arrays
from ddiloco.lm.model import CHANNELS, Decoder, batch_axes
from ddiloco.lm.optimizer import (
  _factor_out_rate,
  _host_learning_rate,
  overwrite_scale,
  scale_moments,
)
from ddiloco.lm.params import (
  _initial_pieces,
  abstract_decoder,
  check_frozen_stacks,
)
from ddiloco.lm.sampling import draw_tokens
from ddiloco.lm.scoring import Scorer, evaluate
from ddiloco.lm.text import chat
from ddiloco.lm.tokenizer import Tokenizer, vocab_size
from ddiloco.lm.tokens import batches, order, partition
from ddiloco.lm.train_step import State, make_trainer
from ddiloco.lm.weights import export, origin
from ddiloco.lm.weights.loading import InitialWeights, refuse_unknown_keys

_logger = logging.getLogger("ddiloco")
_AXES = ("data", "fsdp", "tensor", "expert")
_EVAL_TOKENS_MAX = 1 << 14  # of an evaluation batch on one device
# Parameters times positions. Below that, compiling the programs of a key-value
# cache takes longer than it saves.
_CACHE_WORK_MIN = 1 << 28


def build(
  config: Config,
  learner: int | None,
  *,
  devices: Sequence[jax.Device] | None = None,
  abstract: bool = False,
  cache_dir: str | None = None,
  run_data: Run | None = None,
  mesh_shape: tuple[int, ...] = (1, 1, 1),
) -> "LanguageModel":
  """The program of one learner, or (None) of the syncer or an evaluator.

  A learner takes the first of `devices` (default: all) that its island needs,
  the others as many as `mesh_shape` has. An `abstract` one has none: it can
  tell shapes and shardings alone. Text is opened when it is first needed, and
  what is made from it is kept under `cache_dir`. Raises `ConfigError`.

  A run passes `run_data`, against which the data is checked.
  """
  shape = mesh_shape if learner is None else island_mesh(config, learner)
  axes, types = _AXES[: len(shape)], (AxisType.Auto,) * len(shape)
  if abstract:
    mesh = AbstractMesh(shape, axes, axis_types=types)
    return LanguageModel(config, learner, mesh, cache_dir, run_data)
  needed = math.prod(shape)
  devices = list(jax.devices() if devices is None else devices)
  if len(devices) < needed and learner is None:
    raise ConfigError(
      f"the mesh {shape} needs {needed} devices, but {len(devices)} are "
      "present. Choose a smaller --mesh."
    )
  if len(devices) < needed:
    raise ConfigError(
      f"learner {learner} needs {needed} devices (mesh {shape}), but "
      f"{len(devices)} are present. Lower learners.devices; on CPU, devices "
      f"are emulated with XLA_FLAGS=--xla_force_host_platform_device_count="
      f"{needed}."
    )
  # An axis that fills no whole sides of a torus may take a part of one.
  placed = mesh_utils.create_device_mesh(
    shape, devices[:needed], allow_split_physical_axes=True
  )
  mesh = Mesh(placed, axes, axis_types=types)
  return LanguageModel(config, learner, mesh, cache_dir, run_data)


class LanguageModel:
  """A decoder, its data shard and its train step, on one mesh."""

  def __init__(
    self,
    config: Config,
    learner: int | None,
    mesh: Mesh | AbstractMesh,
    cache_dir: str | None,
    run_data: Run | None = None,
  ):
    self.mesh = mesh
    self._config, self._learner = config, learner
    self._cache_dir, self._run_data = cache_dir, run_data
    self._steered = config.inner
    self._scorers: dict[int, Scorer] = {}  # by their rows; compiled once
    self._look_ahead: batches.LookAhead | None = None
    self._has_stepped = False
    own = config if learner is None else derived.for_learner(config, learner)
    self._step_config = own
    self._microbatches = 1
    if learner is not None:
      self._microbatches = count_microbatches(config, learner)
    compiled, self._rate_factor = _factor_out_rate(config.inner)
    self._options = extensions.dump_options(config)
    self._trainer = make_trainer(
      own.model,
      compiled,
      vocab_size(config.data),
      mesh,
      config.sync.frozen,
      microbatches=self._microbatches,
      mask_padding=_masks_padding(config),
      options=self._options,
    )
    self.samples_per_step = 0  # whoever only merges or evaluates takes no step
    if learner is not None:
      self.samples_per_step = learner_value(config.learners.batch_size, learner)
    self.sequence_length: int = config.data.sequence_length
    self._row_shards = math.prod(mesh.shape[x] for x in batch_axes(mesh))
    self.eval_batch_size: int = self._count_eval_rows()
    self._eval = dataclasses.replace(
      config.eval, batch_size=self.eval_batch_size
    )

  def _count_eval_rows(self) -> int:
    """`eval.batch_size`, as far as the devices can share and hold it."""
    shards = self._row_shards
    most = _EVAL_TOKENS_MAX // self.sequence_length
    if self._learner is not None:  # Only a train step is known to fit.
      most = min(most, self.samples_per_step // self._microbatches // shards)
    wanted = math.ceil(self._config.eval.batch_size / shards)
    return shards * max(min(wanted, most), 1)

  reads_init = True  # `init.path`
  pieces_read_init = True  # So does `initial_pieces`.

  def init(self) -> State:
    """The initial state: the same bits in every process and on every mesh."""
    config, trainer = self._config, self._trainer
    if config.init.path:
      params = self._open_checkpoint().place(self.abstract_params())
    else:
      params = trainer.init(config.seed)
    # Who takes no step needs the shapes alone: the rest is twice as large.
    inner = trainer.abstract.inner
    if self._learner is not None:
      inner = trainer.init_inner(params)
    return State(params, inner)

  def initial_pieces(self, pieces: Sequence[Piece]) -> list[np.ndarray]:
    """These pieces of the parameters that `init` draws or loads."""
    if self._config.init.path:
      return self._checkpoint.read_pieces(pieces)
    return _initial_pieces(self._variables, self._config.seed, pieces)

  def _open_checkpoint(self) -> InitialWeights:
    # A checksum needs every byte, but one host of many reads only its slices.
    # That is safe: the syncer verifies the files, and a learner takes or checks
    # its parameters at the exchange. Only frozen ones are not stored there.
    config = self._config
    verify = bool(config.sync.frozen) or not (
      isinstance(self.mesh, Mesh) and self.mesh.is_multi_process
    )
    like = self.abstract_params()
    return InitialWeights(config.init, config.model, like, verify=verify)

  @functools.cached_property
  def _checkpoint(self) -> InitialWeights:
    return self._open_checkpoint()

  def lower_init(self) -> dict[str, jax.stages.Lowered]:
    """The device programs of `init` before compilation.

    Parameters need none: each host draws or reads its own devices' shards.
    """
    state = self._trainer.abstract
    where = jax.tree.map(lambda x: x.sharding, state.inner)
    init_inner = jax.jit(self._trainer.init_inner, out_shardings=where)
    return {"optimizer state": init_inner.lower(state.params)}

  def export_refusal(self) -> str:
    """Why the model cannot be exported to `transformers`; empty if it can."""
    return families.export_obstacle(self._config.model)

  def abstract_params(self) -> dict[str, Any]:
    """What `params` returns, as `jax.ShapeDtypeStruct`s with shardings."""
    return self._trainer.abstract.params

  def abstract_state(self) -> State:
    """What `init` returns, as `jax.ShapeDtypeStruct`s with shardings."""
    return self._trainer.abstract

  def params(self, state: State) -> dict[str, Any]:
    """Nested dicts of f32 arrays."""
    return state.params

  def with_params(self, state: State, params: dict[str, Any]) -> State:
    """The state with these parameters, placed on the mesh."""
    # A few tensors of many are new: placing them all again takes 4 ms.
    placed = jax.tree.map(_place, params, self.abstract_params())
    return state._replace(params=placed)

  def overwritten(self, state: State, pieces: Sequence[Piece]) -> State:
    """The state with the moments of overwritten parameters as configured."""
    scale = overwrite_scale(self._config.inner)
    if scale == 1.0:
      return state
    owners = self._trainer.owners
    return state._replace(
      inner=scale_moments(state.inner, owners, pieces, scale)
    )

  def batch(self, first_sample: int, count: int) -> Batch:
    """This learner's samples, by its own count; short batches are masked.

    Once `step` has been called, a process of an island reads tokens only for
    the rows of its own devices. Before, the processes compare their batches.
    """
    batch = self._reader.batch(first_sample, count)
    if self._look_ahead is not None:
      self._look_ahead.after(first_sample, count, self._reader.samples)
    return batch

  def tokens(self, batch: Batch) -> int:
    """Targets in the unmasked rows."""
    return int(np.count_nonzero(batch.counts))

  def step(
    self, state: State, batch: Batch, clock: int
  ) -> tuple[State, dict[str, jax.Array]]:
    """One inner step; donates `state`. Metrics are device scalars."""
    return self._prepare_step(batch, clock)(state)

  def _prepare_step(
    self, batch: Batch, clock: int
  ) -> Callable[[State], tuple[State, dict[str, jax.Array]]]:
    """Places a step's inputs; returns the rest of it, which has no effects."""
    # Transfers are explicit, so that a transfer guard can forbid the others.
    # The clock may exceed an int32; as f32 it is exact enough for a schedule.
    if not self._has_stepped:
      self._read_as_needed()
    arrays, treedef = jax.tree.flatten(batch)
    where = [self._trainer.rows] * len(arrays) + [self._trainer.replicated]
    rate = -self._rate_factor  # times the compiled schedule
    if self._steered != self._config.inner:
      rate = _host_learning_rate(self._steered, clock, self._options)
    *placed, now = put([*arrays, np.array([clock, rate], np.float32)], where)
    batch = treedef.unflatten(placed)
    return lambda state: self._trainer.step(state, batch, now)

  def _read_as_needed(self) -> None:
    """From now on, reads ahead, and only this process's rows."""
    self._has_stepped = True
    # A caller may step on batches of its own, without any data.
    windows = self._data.train if "_opened" in vars(self) else None
    if not isinstance(windows, batches.StoredWindows):
      return
    self._look_ahead = batches.LookAhead(windows)
    rows, where = range(self.samples_per_step), self._trainer.rows
    if not where.is_fully_addressable:
      indices = where.addressable_devices_indices_map((len(rows),))
      windows.own_rows = {x for (part,) in indices.values() for x in rows[part]}

  def steer(self, config: Config) -> None:
    """Takes the learning rate and schedule of the steps to come."""
    self._steered = config.inner

  def lower(self) -> jax.stages.Lowered:
    """The train step before compilation, of a model that need not exist."""
    batch = self._abstract_batch(self.samples_per_step)
    # With the shardings of a real call, which then reuses the compilation.
    where = self._trainer.replicated
    clock = jax.ShapeDtypeStruct((2,), np.float32, sharding=where)
    return self._trainer.step.lower(self._trainer.abstract, batch, clock)

  def lower_evaluation(self) -> dict[str, jax.stages.Lowered]:
    """The programs with which an island evaluates, before compilation."""
    if self._eval.where != "islands":
      return {}
    params = self.abstract_params()
    batch = self._abstract_batch(self.eval_batch_size)
    programs = {"held-out loss": self._trainer.measure.lower(params, batch)}
    if self._eval.prompt:
      num_ids = vocab_size(self._config.data)
      draw = jax.jit(functools.partial(draw_tokens, self, num_ids))
      programs["sample"] = draw.lower(
        params,
        jax.ShapeDtypeStruct((1, self.sequence_length), np.int32),
        jax.ShapeDtypeStruct((1,), np.int32),
        jax.ShapeDtypeStruct((), np.float32),
        jax.eval_shape(jax.random.key, 0),
      )
    return programs

  def _abstract_batch(self, rows: int) -> Batch:
    length, size = self.sequence_length, self._config.model.image_size
    optional = {
      "images": jax.ShapeDtypeStruct((rows, size, size, CHANNELS), np.uint8),
      "targets": jax.ShapeDtypeStruct((rows, length), np.float32),
      "documents": jax.ShapeDtypeStruct((rows, length), np.int32),
    }
    # Only the data can tell whether it has examples, which need more arrays.
    windows = self._data.train if "_opened" in vars(self) else None
    names = optional_arrays(self._config)
    if isinstance(windows, batches.StoredWindows):
      names = windows.arrays
    batch = Batch(
      tokens=jax.ShapeDtypeStruct((rows, length + 1), np.int32),
      mask=jax.ShapeDtypeStruct((rows,), np.float32),
      **{name: optional[name] for name in names},
    )
    return jax.tree.map(lambda x: x.update(sharding=self._trainer.rows), batch)

  def flops_per_sample(self) -> flops.Flops:
    """The operations of an inner step for each sample."""
    return flops.per_sequence(self._step_config)

  def evaluate(self, params: dict[str, Any]) -> dict[str, float | str]:
    """Held-out "loss" in nats per byte and more: see `scoring.evaluate`.

    With `eval.prompt` there is also the "text" that it is continued to.
    """
    options = self._eval
    result = evaluate(self._trainer, params, self._data, options)
    if options.prompt:
      continuations = self.sample(params, [options.prompt])
      result["text"] = options.prompt + continuations[0]
    return result

  def evaluate_in_parts(
    self, params: dict[str, Any]
  ) -> Generator[None, None, dict[str, Any]]:
    """`evaluate` without the text, for an island that trains between parts."""
    if type(self).evaluate is not LanguageModel.evaluate:  # in a subclass
      return self.evaluate(params)
    arguments = self._trainer, params, self._data, self._eval
    return (yield from scoring.evaluate_in_parts(*arguments))

  def sample(
    self,
    params: dict[str, Any],
    prompts: Sequence[str],
    *,
    tokens: int = 100,
    temperature: float = 0.8,
    seed: int = 0,
    on_text: Callable[[int, str], None] | None = None,
  ) -> list[str]:
    """What the model writes after each prompt, so many `tokens` at most.

    Prompts begin documents. At temperature 0 it is always the likeliest token.
    After each token, `on_text` gets the prompt's index and its text so far.
    """

    def is_done(index: int, text: str, size: int) -> bool:
      if on_text:
        on_text(index, text)
      return size == tokens

    if (rows := len(prompts)) not in self._scorers:
      self._scorers[rows] = Scorer(self, params, rows)
    scorer = self._scorers[rows]
    scorer.take(params)
    return scorer.generate(
      [scorer._encode_prompt(prompt) for prompt in prompts],
      is_done,
      temperature=temperature,
      seed=seed,
    )

  def logits(self, params: dict[str, Any], tokens_BxL: jax.Array) -> jax.Array:
    """Next-token logits [B, L, V]; ids from the vocabulary's size on pad V."""
    return self._trainer.logits(params, tokens_BxL)

  def split_logits(
    self, params: dict[str, Any], tokens_BxL: jax.Array
  ) -> tuple[jax.Array, Callable[[jax.Array], jax.Array]]:
    """The last activations [B, L, D], and a function for logits from them."""
    if type(self).logits is not LanguageModel.logits:  # in a subclass
      return self.logits(params, tokens_BxL), lambda logits: logits
    decoder, rows = self.open_decoder(params), len(tokens_BxL)
    padded = jnp.pad(tokens_BxL, ((0, -rows % self._row_shards), (0, 0)))
    x_BxLxD = decoder.decode(padded, jnp.ones(padded.shape, jnp.float32))[0]
    table_VxD = decoder.logits_table(gathered=True)
    return x_BxLxD[:rows], lambda x: decoder.logits(x, table_VxD)

  @property
  def cacheable_model(self) -> ModelConfig | None:
    """The model, if samples of it should use a key-value cache."""
    model = self._step_config.model
    size = sum(leaf.size for leaf in jax.tree.leaves(self.abstract_params()))
    if (
      type(self).logits is not LanguageModel.logits  # in a subclass
      # What experts drop depends on the whole sequence.
      or (model.experts and model.capacity_factor)
      # An island samples with the program that `lower_evaluation` checks.
      or self._learner is not None
      or size * self.sequence_length < _CACHE_WORK_MIN
    ):
      return None
    return model

  @functools.cached_property
  def _context_length(self) -> int:
    """The most tokens that the model may see when it scores or samples."""
    if self._learner is not None:  # See `lower_evaluation`.
      return self.sequence_length
    try:
      released = origin.released_config(self._config)
    except ConfigError:  # A run outlives its checkpoint. Any cut is reported.
      released = {}
    return max(origin.count_positions(released), self.sequence_length)

  def open_decoder(
    self, params: dict[str, Any], model: ModelConfig | None = None
  ) -> Decoder:
    """The Flax module with these parameters, by default as a step has it."""
    graph, _ = abstract_decoder(
      model or self._step_config.model,
      vocab_size(self._config.data),
      self.mesh,
      mask_padding=_masks_padding(self._config),
    )
    return nnx.merge(graph, params)

  @property
  def tokenizer(self) -> Tokenizer:
    """What turns text into token ids. A run's own needs no data."""
    return self._tokenizer_and_template[0]

  @property
  def chat_template(self) -> chat.Template | None:
    """The template of the run's tokenizer or its chats; None if it has none."""
    text = self._tokenizer_and_template[1]
    return chat.Template.from_json(text) if text else None

  @property
  def data_fingerprint(self) -> str:
    """Opens the data, and names its contents; raises `ConfigError`."""
    return self._opened[1].fingerprint

  def check(self) -> None:
    """Opens the data for all learners at once; raises `ConfigError`.

    For whoever starts a run: nothing exists yet that a mistake could spoil,
    and what is made from it is in the cache when learners come.
    """
    if self._run_data is None or self._run_data.pin() is None:
      self._check_new_run()
    batch_size = max(self._config.learners.batch_size)
    order.Reader(lambda: self._data, self._config, 0, batch_size).check()
    if warning := order.unread_shards(self._config):
      _logger.warning("%s", warning)
    if self._config.init.path:
      export.check_tokenizer(self._config, self.tokenizer)
    if self._config.data.partition != "iid":
      _logger.info("data shards:\n%s", self.label_mix())

  def _check_new_run(self) -> None:
    """Refuses what a run that has already begun with it must keep."""
    self.check_frozen()
    if self._config.init.path:
      refuse_unknown_keys(self._config.init)

  def check_frozen(self) -> None:
    """Raises `ConfigError` if `sync.frozen` names layers inside a stack."""
    if pattern := self._config.sync.frozen:
      check_frozen_stacks(self._variables, pattern)

  def label_mix(self) -> str:
    """A table of the labels in each data shard; empty if samples have none."""
    labels, config = self._data.labels(), self._config
    if labels is None:
      return ""
    shards = partition.make_shards(self._data, config.data, config.seed)
    counts = partition.label_counts(labels, shards)
    return partition.describe(labels.names, counts)

  @functools.cached_property
  def _variables(self) -> dict[str, Any]:
    model, data = self._config.model, self._config.data
    return abstract_decoder(model, vocab_size(data), self.mesh)[1]

  @functools.cached_property
  def _tokenizer_and_template(self) -> tuple[Tokenizer, str]:
    if "_opened" not in vars(self):
      if known := _run_tokenizer(self._config, self._cache_dir, self._run_data):
        return known
    return self._data.tokenizer, self._opened[1].template

  @functools.cached_property
  def _opened(self) -> tuple[Data, Record]:
    return _open_data(self._config, self._cache_dir, self._run_data)

  @functools.cached_property
  def _data(self) -> Data:
    return self._opened[0]

  @property
  def _data_order(self) -> order.Reader:
    """How the engine chooses this learner's samples (`engine.data.claims`)."""
    return self._reader

  @functools.cached_property
  def _reader(self) -> order.Reader:
    if self._learner is None:
      raise ValueError(
        "batch() of a program without a learner: only learners have a data "
        "shard. Build it with the learner's number."
      )
    return order.Reader(
      lambda: self._data, self._config, self._learner, self.samples_per_step
    )


def _measure_epoch(config: Config, cache_dir: str, quiet: bool) -> Epoch:
  """The targets of the samples that are drawn; estimated if that is costly.

  Launchers call this, so it must not touch a device.
  """
  data = _open_data(config, cache_dir, None, quiet)[0]
  rows = config.eval.batch_size
  return order.measure_epoch(data, config.data.mixture, rows)


def _masks_padding(config: Config) -> bool:
  """Whether the rows that pad the vocabulary are left out of the softmax.

  Models of bytes learn that their spare IDs never occur. Masking those would
  change the loss of their stored runs, and no released model reads bytes.
  """
  return config.data.tokenizer != "byte"


def _place(tensor: Any, abstract: jax.ShapeDtypeStruct) -> jax.Array:
  if getattr(tensor, "sharding", None) == abstract.sharding:
    return tensor
  is_local = not isinstance(tensor, jax.Array) or tensor.is_fully_addressable
  if is_local and not abstract.sharding.is_fully_addressable:
    # `device_put` would gather the copies of all hosts to compare them.
    return put([np.asarray(tensor)], [abstract.sharding])[0]
  return jax.device_put(tensor, abstract.sharding)
