"""Reads the newest parameters of a run: `ddiloco.load_params`."""

import contextlib
import json
import logging
import os
import pathlib
import tempfile
from collections.abc import Collection, Sequence
from typing import Any

import jax
import numpy as np

from ddiloco import _shipped
from ddiloco.algo import codecs, fragments
from ddiloco.algo.finite import format_paths
from ddiloco.algo.fragments import Layout
from ddiloco.api import tables
from ddiloco.config import OWN_LOOP, Config, ConfigError
from ddiloco.engine import loading, startup
from ddiloco.engine.arrays import jax_settings
from ddiloco.engine.loop_buffers import Stored
from ddiloco.engine.ports import run_calls
from ddiloco.live.log import logger
from ddiloco.live.run import consent, exchanges, reader, stored_run
from ddiloco.loop import buffers, frameworks, keeper, ties
from ddiloco.loop import leaves as leaves_lib
from ddiloco.loop.interfaces import InPlaceLeaf, InPlaceModel
from ddiloco.protocol import numbering
from ddiloco.protocol.schedule import make_schedule
from ddiloco.report import workdir as report_workdir
from ddiloco.store.interface import Exchange


def load_params(
  run: str | os.PathLike[str],
  *,
  like: Any = None,
  exchange: str = "",
  run_key_file: str | os.PathLike[str] | None = None,
) -> Any:
  """The parameters of a run's newest commit, or its loops' final model.

  The exchange is only read, so the run may be finished or still training. All
  parameters are those of one commit, whose round goes to the logger "ddiloco".
  A download that takes more than 30 s reports its progress.

  Use `like` for tuples, dataclasses and modules. It must not have `pmap`'s
  device axis. The whole model passes through host memory, at 4 bytes per
  parameter.

  Args:
    run: the run's workdir, or the URL or directory of its exchange.
    like: a pytree of the same parameters, as arrays or `jax.ShapeDtypeStruct`s.
      The result takes its structure, dtypes and shardings, and the values of
      the leaves that training does not change. A PyTorch or Keras model is
      filled in place, with its buffers, and returned.
    exchange: the URL of the exchange, if `run` is a workdir that does not
      contain it.
    run_key_file: the file with the run's key, if it has one.

  Returns:
    Without `like`, NumPy arrays in nested dicts and lists that follow the
    paths of the parameters, and of the buffers that training has changed. The
    keys of these dicts are strings, also for numbers.

  Raises:
    ConfigError: there is no such run, the key is wrong, or `like` does not fit
      the run: it has other shapes, or other frozen weights.
    ExchangeError: the exchange cannot be read, or the link to it is too slow
      for a run that is training.
    DamagedRun: the stored parameters or buffers are damaged or missing.
  """
  if frameworks.is_model(like):
    return _load_keras(run, like, exchange, run_key_file)
  model = frameworks.find_model(like, collective=False)
  return _load(run, like, model, {}, exchange, run_key_file)


def _load_keras(
  run: str | os.PathLike[str],
  model: Any,
  exchange: str,
  run_key_file: str | os.PathLike[str] | None,
) -> Any:
  variables = frameworks.name_variables(model.trainable_variables)
  like = {path: x.numpy() for path, x in variables.items()}
  own = frameworks.list_buffers(model)
  for path, x in _load(run, like, None, own, exchange, run_key_file).items():
    variables[path].assign(np.array(x))
  return model


@jax_settings.relax_checks()
def _load(
  run: str | os.PathLike[str],
  like: Any,
  model: InPlaceModel | None,
  own_buffers: buffers.Buffers,
  exchange: str,
  run_key_file: str | os.PathLike[str] | None,
) -> Any:
  workdir, url = tables.locate_run(os.fspath(run), exchange)
  key = None
  if run_key_file is not None:
    key = exchanges.read_key(os.path.expanduser(run_key_file))
  with contextlib.closing(exchanges.open_exchange(url, key)) as store:
    first, config = stored_run.read_start(store)
    if first.genesis is None or not first.genesis.has_arrays:
      raise ConfigError(
        f"the run in {run} was simulated without arrays (--compute=none), so "
        "it has no parameters. Simulate it again without that flag."
      )
    how = "name the run's workdir"
    consent.require(config, workdir, how=how, keys=["codec.down"])
    layout = Layout.from_json(json.loads(first.genesis.layout))
    paths = [spec.path for spec in layout.tensors]
    if model is not None:
      like, own_buffers = model.list_stored(paths), model.list_buffers(paths)
    pairs = zip(layout.tensors, layout.assignment, strict=True)
    merged = {spec.path: spec.shape for spec, x in pairs if x is not None}
    recorded, stored = buffers.read_summaries(store) or {}, keeper.read(store)
    changed = keeper.list_changed(store, stored)
    if like is not None:
      _check_fit(layout, like, "like", {*recorded, *changed})
      unmerged = _list_unmerged(like, merged, paths, recorded)
      _check_buffers(
        "like", {**own_buffers, **unmerged}, recorded, stored, changed
      )
    tensors = _newest_tensors(store, config, layout)
    tied = ties.read_ties(store, merged)
  trained = stored.arrays if stored else {}
  by_path = dict(zip(paths, tensors, strict=True))
  by_path |= {k: x for k, x in trained.items() if k not in merged}
  for source, *others in tied:
    by_path |= {path: np.array(by_path[source]) for path in others}
  if like is not None:
    buffers.write(own_buffers, trained)
    params = _placed(by_path, like)
    return params if model is None else model.params
  if stored is not None and stored.missing:
    raise keeper.make_missing_error(stored.missing)
  if frozen := [path for path in paths if by_path[path] is None]:
    initial = _initial_params(config, layout, workdir)
    by_path |= {path: np.array(initial[path]) for path in frozen}
    own = _list_unmerged({x: by_path[x] for x in frozen}, {}, paths, recorded)
    _check_buffers(f"the workdir {run}", own, recorded, stored, changed)
  return _nested([(path.split("/"), x) for path, x in by_path.items()])


def _list_unmerged(
  params: Any,
  merged: Collection[str],
  paths: Collection[str],
  recorded: buffers.Summaries,
) -> buffers.Buffers:
  """The arrays that the run knows, by its `paths` or its record, as frozen."""
  known = {*paths, *recorded}.difference(merged)
  leaves = {
    path: x
    for path, x in fragments.named_leaves(params)
    if path in known and not isinstance(x, jax.ShapeDtypeStruct)
  }
  return buffers.list_leaves(
    leaves, {k: np.shape(x) for k, x in leaves.items()}
  )


def _check_buffers(
  whose: str,
  own: buffers.Buffers,
  recorded: buffers.Summaries,
  stored: Stored | None,
  changed: Collection[str],
) -> None:
  """Raises unless these and the stored buffers are the run's whole model."""

  def is_initial(path: str) -> bool:
    if path not in recorded:
      return True
    summary = own[path].summarize()
    return buffers.is_same(recorded[path], summary, own[path].kind)

  constant = [path for path in own if path not in changed]
  if paths := [path for path in constant if not is_initial(path)]:
    raise buffers.make_error(whose, paths)
  if paths := keeper.list_missing(stored, own, recorded, is_initial):
    raise keeper.make_missing_error(paths)
  checked = {buffers.Kind.PARAMETER, *(() if stored else [buffers.Kind.SAVED])}
  if paths := [
    path
    for path in constant
    if path not in recorded and own[path].kind in checked
  ]:
    logger.warning(
      "the run has no record of %s, so load_params leaves them as they are. "
      "Unless the model has the learners' values for them, it is not the "
      "trained one. A run records them if loops join with the whole module.",
      format_paths(paths),
    )


def _newest_tensors(
  store: Exchange, config: Config, layout: Layout
) -> list[np.ndarray | None]:
  """The tensors of the newest commit, in layout order; None if frozen."""
  newest = run_calls(startup.find_newest(make_schedule(config.sync)), store)
  downlink = loading.make_downlink(config, layout)
  data: dict[int, bytes] = {}
  # A script that has not configured logging shows only warnings.
  say = logger.info if logger.isEnabledFor(logging.INFO) else logger.warning
  commit = reader.read_model(store, config, newest, downlink, data, say=say)
  logger.info("loaded the parameters of round %d", numbering.get_round(commit))
  pieces = []
  for p in range(layout.num_fragments):
    arrays = codecs.unpack(codecs.f32_specs(layout.shapes(p)), data.pop(p))
    pieces.append([np.array(array) for array in arrays])  # writable
  return list(fragments.join(layout, pieces))


def _check_fit(
  layout: Layout, params: Any, name: str, others: Collection[str] = ()
) -> None:
  """Raises `ConfigError` unless these have the run's paths and shapes.

  They may also have the `others`, which are the paths of the run's buffers.
  """
  stored = {spec.path: spec.shape for spec in layout.tensors}
  given = {
    path: np.shape(x)
    for path, x in fragments.named_leaves(params)
    if path in stored or (leaves_lib.is_float(x) and path not in others)
  }
  for path in sorted(stored.keys() | given.keys()):
    if stored.get(path) != given.get(path):
      raise ConfigError(
        f"the parameter {path!r} is {stored.get(path, 'absent')} in the run, "
        f"but {given.get(path, 'absent')} in {name}. Pass the parameters of "
        "the model that the run trained as `like`."
      )


def _placed(tensors: dict[str, np.ndarray | None], like: Any) -> Any:
  """The tensors in the structure of `like`, and where its leaves are."""
  leaves = []
  for path, leaf in fragments.named_leaves(like):
    tensor = tensors.get(path)
    if tensor is not None and isinstance(leaf, InPlaceLeaf):
      leaf.assign(tensor)
    elif tensor is not None:
      if hasattr(leaf, "dtype") and leaves_lib.is_float(leaf):
        tensor = tensor.astype(leaf.dtype, copy=False)
      leaf = jax.device_put(tensor, getattr(leaf, "sharding", None))
    elif isinstance(leaf, jax.ShapeDtypeStruct):
      raise ConfigError(
        f"the parameter {path!r} is frozen (sync.frozen) or not a float, so "
        "the run does not store it. Give it as an array in `like`."
      )
    leaves.append(leaf)
  return jax.tree.unflatten(jax.tree.structure(like), leaves)


def _initial_params(
  config: Config, layout: Layout, workdir: pathlib.Path | None
) -> dict[str, jax.Array]:
  """The program's initial parameters by path, which the frozen ones keep."""
  if workdir is None:
    # The program is code. It is not imported on the word of a remote store.
    raise ConfigError(
      f"the run has frozen parameters (sync.frozen = {config.sync.frozen!r}), "
      "which its exchange does not store. Pass the model's initial parameters "
      "as `like`, or name the run's workdir."
    )
  _shipped.provide_experiments()
  config, cache = report_workdir.read_config(workdir), workdir / "cache"
  with tempfile.TemporaryDirectory() as scratch:
    # `join` leaves its initial parameters in the workdir's cache.
    cache_dir = str(cache) if config.program == OWN_LOOP else scratch
    program = loading.load_program(config, None, cache_dir)
    params = program.params(program.init())
  _check_fit(layout, params, f"the program {config.program}")
  return dict(fragments.named_leaves(params))


def _nested(leaves: Sequence[tuple[list[str], Any]]) -> Any:
  """Nested dicts of leaves by their paths; lists where keys count from 0."""
  if len(leaves) == 1 and leaves[0][0] in ([], [""]):
    return leaves[0][1]
  if not all(keys for keys, _ in leaves):
    raise ConfigError(
      "the name of a parameter contains a slash, so the paths do not form a "
      "tree. Pass the model's parameters as `like`."
    )
  groups: dict[str, list[tuple[list[str], Any]]] = {}
  for (key, *rest), leaf in leaves:
    groups.setdefault(key, []).append((rest, leaf))
  children = {key: _nested(group) for key, group in groups.items()}
  is_sequence = list(children) == [str(i) for i in range(len(children))]
  return list(children.values()) if is_sequence else children
