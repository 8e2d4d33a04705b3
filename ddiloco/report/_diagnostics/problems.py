"""The warnings of a summary about faulty learners and about the loss."""

from collections import Counter
from collections.abc import Iterator, Sequence

import numpy as np
from msgspec.structs import replace

from ddiloco.config import OWN_LOOP
from ddiloco.protocol import ledger
from ddiloco.protocol._log_records.episodes import Episode, select
from ddiloco.protocol._pacing import wording
from ddiloco.protocol.learner import DISMISSED
from ddiloco.report import _numbering
from ddiloco.report._diagnostics import losses
from ddiloco.report.run import Run
from ddiloco.types import Refusal

_JUMPS_MAX = 3  # that are told of one curve
# The text of each of these findings includes the cause of those before it.
_ESCALATION = ("limited", "outliers", "restarted", "excluded")
# These refusals come from delays and restarts, not from an update's content.
_DELAYS = (Refusal.STALE_ANCHOR, Refusal.SUPERSEDED)
_REFUSED_SHARE_MIN = 0.05  # Rarer refusals cannot explain much lost work.


def describe_learners(run: Run) -> Iterator[str]:
  """Names the learners that are or were faulty, with the cause."""
  newest = _numbering.count_rounds(run.course, run.verdicts.committed)
  converted = (_convert(run, x) for x in run.syncer.episodes)
  episodes = select(converted, newest, run.config.sync.interval_steps)
  for episode in episodes:
    if any(_supersedes(other, episode) for other in episodes):
      continue
    if episode.last >= newest:
      yield episode.text
    else:
      rounds = f"between rounds {episode.first:,} and {episode.last:,}"
      yield f"{rounds}, but no longer: {episode.text}"
  # In format 11, a learner could stop itself before any refusal.
  named = {x.learner for x in episodes if x.kind in _ESCALATION}
  for learner, logs in run.learners.items():
    reasons = [x.stopped for x in logs if x.stopped.startswith(DISMISSED)]
    if reasons and learner not in named:
      times = f" {len(reasons):,} times" if len(reasons) > 1 else ""
      yield f"learner {learner} stopped{times}: {reasons[-1]}"


def _convert(run: Run, episode: Episode) -> Episode:
  """Counts an episode in rounds, so that a warm-up does not lengthen it."""
  first, last = (
    _numbering.count_rounds(run.course, t)
    for t in (episode.first, episode.last)
  )
  text = wording.convert_rounds(episode.text, run.course.warmup or ())
  return replace(episode, first=first, last=last, text=text)


def _supersedes(later: Episode, earlier: Episode) -> bool:
  if later.learner != earlier.learner or later.requested or earlier.requested:
    return False
  if (later.kind, earlier.kind) == ("excluded", "loss"):
    return later.last >= earlier.last  # Its text tells of the loss too.
  if later.kind not in _ESCALATION or earlier.kind not in _ESCALATION:
    return False
  graver = _ESCALATION.index(later.kind) > _ESCALATION.index(earlier.kind)
  return graver and later.last >= earlier.last


def explain_refusals(run: Run, learner: int) -> str:
  """Returns why a learner's work was lost if refusals explain it, or else "".

  A learner takes a missing merge for a delay and sends less often, so most of
  its lost tokens may then be counted under other causes.
  """
  fates: Counter[str] = Counter()
  for log in run.learners.get(learner, []):
    died = run.died(log)
    fates.update(log.ledger.answer_fates(run.verdicts, died=died).values())
  reasons = {
    fate.removeprefix(ledger.REFUSED): count
    for fate, count in sorted(fates.items())
    if fate.startswith(ledger.REFUSED)
  }
  reasons = {x: count for x, count in reasons.items() if x not in _DELAYS}
  refused, sent = sum(reasons.values()), fates.total()
  if refused and refused >= _REFUSED_SHARE_MIN * sent:
    counts = ", ".join(f"{x}: {count:,}" for x, count in reasons.items())
    return f"{refused:,} of its {sent:,} updates were refused ({counts})"
  own = (x for x in run.syncer.episodes if x.learner == learner)
  if any(x.kind == "excluded" for x in own):
    return "it was excluded"
  return ""


def describe_regression(run: Run) -> Iterator[str]:
  """Says so if the model has got worse, and where to go back to."""
  found = losses.find_regression(
    [(x["round"], x["loss"]) for x in run.evaluations]
  )
  if found is None:
    return
  if usable := [t for t in run.restorable if t <= found.good_round]:
    remedy = (
      f"To go back to round {max(usable):,}, run ddiloco restore with this "
      f"--workdir, --round={max(usable)} and a new folder for --into."
    )
  else:
    remedy = (
      f"There is no restore point from round {found.good_round:,} or earlier; "
      "snapshot.restore_hours or snapshot.every_rounds would keep one."
    )
  yield (
    f"The model has got worse: its last held-out loss is {found.last:.4g}, and "
    f"its best was {found.best:.4g}, in round {found.best_round:,}. {remedy}"
  )


def describe_losses(run: Run) -> Iterator[str]:
  """Judges the held-out loss, or without one, each learner's training loss."""
  if has_held_out(run):
    points = [(x["round"], x["loss"]) for x in run.evaluations]
    yield from abridge(losses.check_held_out(points))
    return
  curves = {}
  for learner, logs in run.learners.items():
    if not logs:
      continue
    seen = np.concatenate([log.seen for log in logs])
    rounds = _numbering.count_all(run.course, seen)
    values = np.concatenate([log.losses for log in logs])
    broken = rounds[~np.isfinite(values)]
    if broken.size and run.config.program == OWN_LOOP:
      yield (
        f"learner {learner}'s loss was not finite in {broken.size:,} of "
        f"{values.size:,} steps, first at round {broken[0]:,}"
      )
    found = losses.check_training(learner, rounds, values)
    if run.window:  # The run's totals tell where the loss starts and ends.
      found = [x for x in found if x.kind == "jump"]
    curves[learner] = found
  for found in losses.combine(curves).values():
    yield from abridge(found)


def has_held_out(run: Run) -> bool:
  """Returns whether there are enough evaluations to compare."""
  return len(run.evaluations) > 1


def abridge(found: Sequence[losses.LossWarning]) -> Iterator[str]:
  """Yields the texts of one curve's warnings, but only of its first jumps."""
  jumps = [x for x in found if x.kind == "jump"]
  yield from (x.text for x in jumps[:_JUMPS_MAX])
  if rest := jumps[_JUMPS_MAX:]:
    yield f"of {len(jumps):,} such jumps, the last was this: {rest[-1].text}"
  yield from (x.text for x in found if x.kind != "jump")
