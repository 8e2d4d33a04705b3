"""Checks that runs have read the same text, where no digest could tell before.

The cache key knows a dataset of `hf:` or `tfds:` only by its name, and a user's
function may read anything. Each node of a cluster has its own copy of these. A
finished run has a fingerprint of its tokens, so it is compared with the runs
before it.
"""

import contextlib
import hashlib
import json
import pathlib
from collections.abc import Mapping

from ddiloco.config import Config
from ddiloco.config.schema import flatten
from ddiloco.live.run import exchanges
from ddiloco.live.run import workdir as run_workdir
from ddiloco.report import workdir as workdir_lib

from .. import inputs
from . import outputs

_LIBRARIES = "hf:", "tfds:"
# The keys that may decide the tokens, and those that a function may read too.
_KEYS = "data.", "eval.", "init.", "program", "seed"
_KEYS_OF_FUNCTIONS = *_KEYS, "options", "learners.", "model."


def is_each_nodes_own(config: Config) -> bool:
  """Whether a config's data is a library's or a function's, and not sent."""
  return config.data.path.startswith(_LIBRARIES) or ":" in config.data.source


def count_passes(workdir: pathlib.Path) -> float:
  """A run's passes over the part of its data that it drew most; 0: unknown."""
  data = outputs.read(workdir / "summary.json").get("data")
  if not data:
    return 0.0
  epochs = data["epochs"]
  if unread := len(data["unread_shards"]):
    epochs *= data["shards"] / max(data["shards"] - unread, 1)
  return float(max([epochs, *data["epochs_by_label"].values()]))


def identify(workdir: pathlib.Path) -> dict[str, str]:
  """The fingerprint of a run's dataset, by a name for what was asked for."""
  config = workdir_lib.read_config(workdir)
  if not is_each_nodes_own(config):
    return {}
  from ddiloco.engine.data import record

  url = run_workdir.exchange_url(workdir, "")
  with contextlib.closing(exchanges.open_exchange(url)) as exchange:
    first = record.first_commit(exchange)
    records = first and record.Records(exchange, first.run_id).read()
  if not records or records[0].custom:
    return {}
  return {_name_request(config): records[0].fingerprint}


def _name_request(config: Config) -> str:
  """A name that is the same on any node for runs that ask for the same text."""
  is_function = ":" in config.data.source
  values, digests = flatten(config.to_dict()), inputs.digests(config)
  if not is_function:
    del digests["data.path"]  # It is known only by its name.
  asked = {
    key: digests.get(key) or value
    for key, value in values.items()
    if key.startswith(_KEYS_OF_FUNCTIONS if is_function else _KEYS)
  }
  if not is_function:
    del asked["data.shards"]  # It follows the learners, and changes no token.
  digest = hashlib.sha256(json.dumps(asked, sort_keys=True).encode())
  what = config.data.source if is_function else config.data.path
  return f"{what} {digest.hexdigest()[:12]}"


def find_conflict(folder: pathlib.Path, read: Mapping[str, str]) -> str:
  """Names a finished run that has read another copy; empty if none has."""
  for workdir in outputs.find_finished(folder).values() if read else ():
    theirs = outputs.read(workdir / outputs.FACTS).get("datasets", {})
    for name, fingerprint in read.items():
      if theirs.get(name, fingerprint) != fingerprint:
        return (
          f"{name.rpartition(' ')[0]} gave it other text than it gave "
          f"{workdir}. Run ddiloco prepare once, and give its output as "
          "data.path."
        )
  return ""
