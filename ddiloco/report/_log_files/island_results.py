"""Reads the evaluations that islands have stored in the exchange."""

import json
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Protocol

from ddiloco.protocol import wire
from ddiloco.protocol._evaluation import records
from ddiloco.report import _numbering
from ddiloco.types import SECOND_NS

_READS_AT_ONCE = 16


class _Store(Protocol):
  def get(self, key: str) -> tuple[bytes, bytes] | None: ...

  def list(self, prefix: str) -> list[str]: ...


def has_result(exchange: _Store, run_id: str, t: int) -> bool:
  """Whether an island has evaluated round t."""
  return _read(exchange, run_id, records.result_key(t)) is not None


def read_new(
  exchange: _Store, run_id: str, known: Iterable[int]
) -> list[records.Result]:
  """The valid results of all but the `known` rounds, oldest first."""
  skipped = set(map(records.result_key, known))
  names = [x for x in exchange.list(records.RESULTS) if x not in skipped]
  with ThreadPoolExecutor(_READS_AT_ONCE) as pool:
    results = pool.map(lambda name: _read(exchange, run_id, name), names)
    return [result for result in results if result is not None]


def read_newest(exchange: _Store, run_id: str, t: int) -> records.Result | None:
  """The newest result of a run that is at round t, without a listing."""
  # The claim may never name the run's last round.
  if result := _read(exchange, run_id, records.result_key(t)):
    return result
  if (item := exchange.get(records.CLAIM)) is None:
    return None
  try:
    claim = wire.unframe(records.Claim.KIND, item[0], records.Claim)
  except wire.WireError:
    return None
  return _read(exchange, run_id, records.result_key(claim.evaluated))


def to_line(result: records.Result) -> dict[str, Any]:
  """A result as eval.jsonl has it."""
  about = {
    "unix_ns": result.unix_ns,
    "of": "syncer",
    **_numbering.locate(result.round, result.round - (result.lead or 0)),
    "tokens": result.tokens,
    "sequences": result.sequences,
    "island": {"learner": result.learner, "busy_s": result.busy_ns / SECOND_NS},
  }
  measured = json.loads(result.measured)
  return about | {k: x for k, x in measured.items() if k not in about}


def _read(exchange: _Store, run_id: str, key: str) -> records.Result | None:
  item = exchange.get(key)
  return records.decode_result(key, item[0], run_id) if item else None
