"""Checks that runs have read the same copy of a library's dataset.

The cache key knows a dataset of `hf:` or `tfds:` only by its name, and each
node of a cluster has its own copy. A finished run has a fingerprint of the
tokens, so it is compared with the runs before it.
"""

import contextlib
import hashlib
import json
import pathlib
from collections.abc import Mapping

from ddiloco.live import workdir as workdir_lib

from . import outputs

_LIBRARIES = "hf:", "tfds:"
_UNRELATED = "shards", "order"  # keys of `data` that change no token


def identify(workdir: pathlib.Path) -> dict[str, str]:
  """The fingerprint of a run's dataset, by a name for what was asked for."""
  config = workdir_lib.read_config(workdir)
  if not config.data.path.startswith(_LIBRARIES):
    return {}
  from ddiloco.engine._data import data_record

  url = workdir_lib.exchange_url(workdir, "")
  with contextlib.closing(workdir_lib.open_exchange(url)) as exchange:
    first = data_record.first_commit(exchange)
    records = first and data_record.Records(exchange, first.run_id).read()
  if not records or records[0].custom:
    return {}
  keys = config.to_dict()
  data = {key: x for key, x in keys["data"].items() if key not in _UNRELATED}
  asked = data, keys["eval"], config.init.sha256, config.program, config.seed
  digest = hashlib.sha256(json.dumps(asked, sort_keys=True).encode())
  name = f"{config.data.path} {digest.hexdigest()[:12]}"
  return {name: records[0].fingerprint}


def find_conflict(folder: pathlib.Path, read: Mapping[str, str]) -> str:
  """Names a finished run that has read another copy; empty if none has."""
  for workdir in outputs.find_finished(folder).values() if read else ():
    theirs = outputs.read(workdir / outputs.FACTS).get("datasets", {})
    for name, fingerprint in read.items():
      if theirs.get(name, fingerprint) != fingerprint:
        return (
          f"its copy of {name.rpartition(' ')[0]} differs from the one that "
          f"{workdir} has read. Run ddiloco prepare once, and give its output "
          "as data.path."
        )
  return ""
