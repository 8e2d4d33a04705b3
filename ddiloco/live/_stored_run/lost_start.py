"""Reads a run whose commit 0 and its copy are both gone.

An age limit deletes them together from a run that no syncer renews. What they
held follows from the workdir: its config, and the layout of that config's
program. The substitute exists only in this process.
"""

import json
import pathlib

from msgspec.structs import replace

from ddiloco.config import ConfigError
from ddiloco.engine._objects import commit_copies
from ddiloco.engine.ports import Item, run_calls
from ddiloco.engine.records import read_record
from ddiloco.engine.sealing import SealedExchange
from ddiloco.live.log import logger
from ddiloco.protocol import keys, messages, wire
from ddiloco.protocol.messages import Commit, Genesis
from ddiloco.report.workdir import RESOLVED, read_config

_COMMITS_TRIED = 8


def substitute_first_commit(
  exchange: SealedExchange, workdir: pathlib.Path
) -> None:
  """Lets `exchange` serve a lost commit 0; does nothing if it has one.

  Raises:
    ConfigError: The workdir is not that of the run.
  """
  if exchange.get(keys.commit(0)) is not None:
    return
  if not (names := run_calls(commit_copies.list_later(), exchange)):
    return
  lost = f"the run in {exchange.url} has lost its commit 0"
  if not (workdir / RESOLVED).exists():
    raise ConfigError(f"{lost}. Name a workdir that has its {RESOLVED}.")
  newest = None
  for name in reversed(names[-_COMMITS_TRIED:]):
    newest = newest or read_record(Commit, exchange._enter_by(name))  # noqa: SLF001
  if newest is None:
    raise ConfigError(f"{lost}, and no later one can be read with this key.")
  first = _make_first(newest, workdir)
  exchange._substitute = Item(messages.encode(first), b"")  # noqa: SLF001
  logger.warning(
    "%s, probably to an age limit. Its settings are taken from %s. Make sure "
    "that its data and tokenizer have not changed.",
    lost,
    workdir / RESOLVED,
  )


def _make_first(newest: Commit, workdir: pathlib.Path) -> Commit:
  import jax

  from ddiloco.engine.compute import JaxCompute

  jax.config.update("jax_platforms", "cpu")  # The devices are the learners'.
  config = read_config(workdir)
  compute = JaxCompute(config, str(workdir / "cache"), lazy=True)
  compute.without_state(creates=False)
  layout = compute.model.layout
  sizes = list(map(layout.fragment_bytes, range(layout.num_fragments)))
  if sizes != [x.params_bytes for x in newest.fragments]:
    raise ConfigError(
      f"the config in {workdir} gives other fragments than the run has. Name "
      "the run's own workdir."
    )
  # As it is stored, because the keys that it lacks tell the run's release.
  stored = json.loads((workdir / RESOLVED).read_text())["config"]
  text = wire.canonical_json(stored).decode()
  return Commit(
    run_id=newest.run_id,
    round=0,
    epoch=newest.epoch,
    previous="",
    fragments=tuple(replace(x, version=0, step=None) for x in newest.fragments),
    genesis=Genesis(text, config.digest, compute.layout_json, ""),
  )
