"""What evaluating islands store in the exchange."""

import json
from typing import Annotated

import msgspec

from ddiloco.protocol import wire

RESULTS = "eval/result-"
CLAIM = "eval/claim"

_Count = Annotated[int, msgspec.Meta(ge=0)]


class Result(wire.Frozen, frozen=True):
  """The evaluation of one commit's parameters."""

  KIND = "evaluation"
  run_id: str
  round: _Count  # the commit's global step
  tokens: _Count  # of the run, as that commit has them
  learner: _Count
  sequences: _Count  # `eval.sequences`
  busy_ns: _Count  # for which the island did not train
  unix_ns: _Count
  # A JSON object as text, because records have no NaN and a loss may be one.
  measured: str
  lead: _Count | msgspec.UnsetType = msgspec.UNSET  # see `_interval.numbering`

  def __post_init__(self) -> None:
    try:
      values = json.loads(self.measured)
    except RecursionError:
      values = None
    if not isinstance(values, dict) or not all(
      isinstance(x, float | str) for x in values.values()
    ):
      raise ValueError("an evaluation must map names to floats and texts")


class Claim(wire.Frozen, frozen=True):
  """Says which island is evaluating. It only prevents duplicate work."""

  KIND = "evaluation-claim"
  run_id: str
  evaluated: _Count = 0  # the newest global step that has a result
  holder: tuple[int, int] | None = None  # a learner and its incarnation
  parts: _Count = 0  # that the holder has computed in its incarnation
  next_part_ns: _Count = 0  # how long its next part may be in coming


def result_key(t: int) -> str:
  """The key of round t's result."""
  return f"{RESULTS}{t:09d}"


def decode_result(key: str, data: bytes, run_id: str) -> Result | None:
  """The result in an object; None if it is damaged or belongs elsewhere."""
  try:
    result: Result = wire.unframe(Result.KIND, data, Result)
  except wire.WireError:
    return None
  belongs = (result.run_id, result_key(result.round)) == (run_id, key)
  return result if belongs else None
