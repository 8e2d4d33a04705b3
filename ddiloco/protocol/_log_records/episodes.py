"""What was wrong with the learners at any time of a run.

A commit shows only the present, and is emptied after two intervals. The
syncer's event log and its totals keep each finding, with the rounds in which it
held, so that a report can still tell of a fault that has passed.
"""

import itertools
from collections.abc import Iterable, Iterator, Sequence

from msgspec.structs import replace

from ddiloco.protocol import wire
from ddiloco.protocol._guard import findings
from ddiloco.protocol.messages import Conduct, Health

_LOSS_ROUNDS_MIN = 8


class Episode(wire.Frozen, frozen=True):
  """One kind of finding about one learner, from its first to its last round."""

  learner: int
  kind: str
  requested: bool  # an exclusion that the operator asked for
  first: int
  last: int
  text: str  # as of the last round


def find(learners: Sequence[Conduct], t: int, interval: int) -> list[Episode]:
  """Returns the findings of commit t, as episodes of that one round."""
  steered = {x.learner for x in learners if x.excluded == "steer"}
  found = findings.find(Health(learners=tuple(learners)), t, interval)
  return [
    Episode(x.learner, x.kind, x.learner in steered, t, t, x.text)
    for x in found
  ]


def join(episodes: Iterable[Episode], interval: int) -> tuple[Episode, ...]:
  """Joins episodes, leaving at most two of each learner and kind.

  One is the newest, which may still go on. The other spans the earlier ones.
  """
  joined: list[Episode] = []
  for group in _group(episodes):
    *earlier, newest = _join_adjacent(group, interval)
    if lasting := [x for x in earlier if _has_lasted(x, interval)]:
      joined.append(_span(lasting))
    joined.append(newest)
  return tuple(joined)


def select(episodes: Iterable[Episode], t: int, interval: int) -> list[Episode]:
  """Returns what to tell as of commit t: one of each learner and kind."""
  told = (x for x in episodes if x.last >= t or _has_lasted(x, interval))
  return [_span(group) for group in _group(told)]


def _has_lasted(episode: Episode, interval: int) -> bool:
  """Returns False for a high loss that a few hard batches can explain."""
  length = episode.last - episode.first
  return episode.kind != "loss" or length >= max(interval, _LOSS_ROUNDS_MIN)


def _group(episodes: Iterable[Episode]) -> Iterator[list[Episode]]:
  """Yields the episodes of each learner and kind, by their first rounds."""
  ordered = sorted(episodes, key=lambda x: (_identify(x), x.first))
  return (list(group) for _, group in itertools.groupby(ordered, _identify))


def _identify(episode: Episode) -> tuple[int, str, bool]:
  return episode.learner, episode.kind, episode.requested


def _join_adjacent(group: Sequence[Episode], interval: int) -> list[Episode]:
  joined = [group[0]]
  for episode in group[1:]:
    if episode.first - joined[-1].last <= interval:
      joined[-1] = _span([joined[-1], episode])
    else:
      joined.append(episode)
  return joined


def _span(group: Sequence[Episode]) -> Episode:
  return replace(max(group, key=lambda x: x.last), first=group[0].first)
