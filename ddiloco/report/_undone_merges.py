"""Names the joined loops that have found their steps to undo the merges.

Such a loop stores an empty object, `loop/undone.<m>.<t>`, at round t.
"""

import re

from ddiloco.report.tapes import Exchange

_PREFIX = "loop/undone."
_KEY = re.compile(re.escape(_PREFIX) + r"([0-9]{1,3})\.([0-9]{1,18})")


def make_key(learner: int, t: int) -> str:
  """Returns the key of a finding at round t."""
  return f"{_PREFIX}{learner}.{t}"


def describe(learner: int, t: int) -> str:
  """Returns the cause and the remedy."""
  return (
    f"learner {learner}'s steps undid the merges, as found at round {t}: its "
    "weights jumped back after each one. Its optimizer probably keeps master "
    "weights. Pass those to ddiloco.join and island.step, and continue from "
    "what island.step returns, or use an optimizer without such a copy"
  )


def find(exchange: Exchange) -> dict[int, str]:
  """Returns each learner's newest finding."""
  matches = filter(None, map(_KEY.fullmatch, exchange.list(_PREFIX)))
  newest = dict(sorted((int(x[1]), int(x[2])) for x in matches))
  return {m: describe(m, t) for m, t in newest.items()}
