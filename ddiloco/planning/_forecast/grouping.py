"""Predicts which fragments share a round, by asking the syncer's own rule."""

import statistics
from collections.abc import Callable, Sequence

from ddiloco.config import Config, seconds_to_ns
from ddiloco.planning._forecast.stages import Round
from ddiloco.protocol._rounds import announced, planning
from ddiloco.protocol.rules import Rules, make_rules

Groups = list[tuple[int, ...]]  # the fragments of each round of an interval


def predict_rounds(
  config: Config,
  update_bytes: Sequence[int],
  step_s: float,
  predict: Callable[[Groups], list[Round]],
  warmup_interval: int = 0,
) -> list[Round]:
  """Returns the rounds of an interval in the steady state.

  Args:
    config: The run's config.
    update_bytes: The encoded size of each fragment.
    step_s: An inner step of the fastest island.
    predict: Gives the rounds that merge these groups of fragments.
    warmup_interval: The H of a warm-up. `step_s` is then a global step's time.
  """
  rules = make_rules(
    config, run_id="", layout="", answer_bytes=tuple(update_bytes)
  )
  if warmup_interval:
    step_s *= rules.schedule.interval / warmup_interval
  size, step_ns = 1, max(seconds_to_ns(step_s), 1)
  rounds = predict(_list_groups(rules, size))
  # A larger round takes longer to commit, which may call for a larger one.
  while planning.can_group(rules) and size < rules.schedule.interval:
    commit_ns = seconds_to_ns(statistics.fmean(x.commit_s for x in rounds))
    needed = planning.count_steps(rules, commit_ns, step_ns, warmup_interval)
    if needed <= size:
      break
    size = needed
    rounds = predict(_list_groups(rules, size))
  return rounds


def _list_groups(rules: Rules, size: int) -> Groups:
  schedule, t = rules.schedule, rules.schedule.interval
  before = announced.Rounds(schedule, 0, (t,))
  upcoming = planning.extend(before, t, size, (), rules) if size > 1 else None
  rounds = announced.Rounds(schedule, t, upcoming)
  return list(map(rounds.list_fragments, rounds.list_ahead()))
