"""Names the learners whose updates or losses stand out, and the likely cause.

The status, the console, the report and the logs all use these sentences.
"""

import statistics
from typing import Literal, NamedTuple

from ddiloco.protocol.guard import conduct as conduct_lib
from ddiloco.protocol.guard.conduct import LOSS_UNIT, stays_large
from ddiloco.protocol.messages import Conduct, Health
from ddiloco.protocol.rules import PERMILLE

# Sound learners on different languages differ by less.
_LOSS_ABOVE_PEERS = 0.5
_MERGES_BEFORE_LOSS = 16  # The mean of fewer losses is too noisy.
_LIMITED_MIN = 8
_CAUSES = (
  "Check its learning rate and its optimizer, and run ddiloco selftest on its "
  "devices."
)

Kind = Literal[
  "excluded", "restarted", "outliers", "limited", "large", "idle", "loss"
]


class Finding(NamedTuple):
  """Something that is wrong with one learner."""

  learner: int
  kind: Kind
  text: str  # whole sentences, with the cause and the remedy
  current: bool  # False: it has passed, was asked for, or may be harmless


def find(health: Health, t: int, interval: int) -> list[Finding]:
  """Returns what is or was wrong with the learners, as of commit t."""
  found = [judge_updates(x, t, interval) for x in health.learners]
  found += [judge_loss(x, health, t, interval) for x in health.learners]
  return sorted(finding for finding in found if finding)


def describe_outliers(conduct: Conduct) -> str:
  """Returns a clause about the harmful updates of a learner."""
  count = f"{conduct.refused:,} of its updates were refused as outliers"
  if conduct.refused == 1:
    count = "one of its updates was refused as an outlier"
  if not conduct.harm:  # Earlier formats judged by size.
    return f"{count}; {_describe_excess(conduct)}"
  own, merged = (x / LOSS_UNIT for x in conduct.harm)
  return (
    f"{count}; in round {conduct.harm_round:,}, its loss had risen to "
    f"{own:.3g} by its own steps, and was {merged:.3g} without them"
  )


def judge_updates(conduct: Conduct, t: int, interval: int) -> Finding | None:
  """Returns the gravest finding about a learner's updates."""
  m = conduct.learner
  readmit = f"ddiloco steer --readmit={m}"
  if conduct.excluded == "steer":
    text = f"learner {m} is excluded on request. To undo that: {readmit}"
    return Finding(m, "excluded", text, current=False)
  if not conduct.refused:
    found = _judge_limited(conduct, t, interval)
    return found or _judge_idle(conduct) or _judge_large(conduct, interval)
  cause = describe_outliers(conduct)
  if conduct.excluded:
    text = (
      f"learner {m} is excluded, because a restart from the merged model did "
      f"not help: {cause}. {_CAUSES} Then: {readmit}"
    )
    return Finding(m, "excluded", text, current=True)
  current = t - max(conduct.refused_round, conduct.outvoted_round) <= interval
  if conduct.dismissed_life:
    text = (
      f"learner {m} was told to restart from the merged model, without its "
      f"optimizer state: {cause}. {_CAUSES}"
    )
    return Finding(m, "restarted", text, current)
  return Finding(m, "outliers", f"learner {m}: {cause}. {_CAUSES}", current)


def _judge_idle(conduct: Conduct) -> Finding | None:
  """A learner that begins its own warm-up hardly moves either."""
  if not conduct.idle:
    return None
  m = conduct.learner
  text = (
    f"learner {m} hardly moves: its updates are far smaller than its peers'. "
    "Check its learning rate, its frozen layers and its optimizer. An "
    "optimizer that remembers the initial parameters, such as Prodigy, must be "
    "created after the join."
  )
  return Finding(m, "idle", text, current=False)


def _judge_limited(conduct: Conduct, t: int, interval: int) -> Finding | None:
  """A few updates that were scaled down a little are not worth a warning."""
  if not conduct.outvoted_round and conduct.limited < _LIMITED_MIN:
    return None
  m = conduct.learner
  text = (
    f"learner {m} had {conduct.limited:,} of its {conduct.merged:,} updates "
    f"scaled down or refused for their size; {_describe_excess(conduct)}. "
    f"{_CAUSES} If such updates are intended, raise sync.outlier_factor, and "
    "sync.peer_factor if it is set."
  )
  current = conduct.outvoted_round >= max(t - interval, 1)
  return Finding(m, "limited", text, current)


def _judge_large(conduct: Conduct, interval: int) -> Finding | None:
  """Names a learner whose updates pass the limit, but may be slight noise."""
  if not stays_large(conduct, interval):
    return None
  m = conduct.learner
  text = (
    f"learner {m} has sent updates whose norm was several times its peers' "
    f"for several intervals, up to round {conduct.round:,}. That alone does "
    "not limit them. Another schedule, unfrozen layers, new data or peers that "
    f"hardly move can cause it, and so can a fault. {_CAUSES}"
  )
  return Finding(m, "large", text, current=False)


def _describe_excess(conduct: Conduct) -> str:
  what = "largest value" if conduct.by_peak else "norm"
  t = max(conduct.refused_round, conduct.limited_round)
  return (
    f"the last was in round {t:,}, and the {what} has been "
    f"{conduct.excess_permille / PERMILLE:,.1f} times as large as expected"
  )


def _has_recent_loss(conduct: Conduct, t: int, interval: int) -> bool:
  """The usual loss follows merged updates, so an outlier outdates it."""
  is_recent = conduct.round > max(t - 2 * interval - 1, conduct.refused_round)
  return is_recent and conduct_lib.is_known(conduct) and not conduct.excluded


def judge_loss(
  conduct: Conduct, health: Health, t: int, interval: int
) -> Finding | None:
  """Names a learner whose loss is far above the others', and is not falling."""
  is_judged = not conduct.idle and conduct.merged >= _MERGES_BEFORE_LOSS
  if not (is_judged and _has_recent_loss(conduct, t, interval)):
    return None
  own = min(conduct.loss, conduct.usual_loss)
  margin = conduct_lib.compute_margin(own, health)
  has_learned = conduct.first_loss - conduct.best_loss > margin
  if has_learned and own - conduct.best_loss <= margin:
    return None  # Its data is only harder.
  recent = (x for x in health.learners if _has_recent_loss(x, t, interval))
  others = [x for x in recent if x is not conduct]
  if not others:
    return None
  usual = statistics.median_high(max(x.loss, x.usual_loss) for x in others)
  progress = max(x.first_loss - x.best_loss for x in others)
  if own - usual <= _LOSS_ABOVE_PEERS * max(abs(usual), progress // 2):
    return None
  m, theirs = conduct.learner, sorted(x.usual_loss / LOSS_UNIT for x in others)
  span = " to ".join(dict.fromkeys(f"{x:.3g}" for x in (theirs[0], theirs[-1])))
  text = (
    f"learner {m} has a training loss of {conduct.usual_loss / LOSS_UNIT:.3g}, "
    f"and the others have {span}. Its lowest was "
    f"{conduct.best_loss / LOSS_UNIT:.3g}. Check whether its data is meant to "
    "be that much harder. If not, its steps may be spoiling the model."
  )
  return Finding(m, "loss", text, current=True)
