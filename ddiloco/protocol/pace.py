"""How a run follows a new H: global steps become longer or shorter.

Round numbers name the objects in the store, so they keep the schedule of the H
with which the run began, H0. After a change to H, a global step lasts H / H0
inner steps, and a fragment is therefore merged every H inner steps.

A throttle sets the least time of a global step. It changes all times here, but
no count of steps: those are the steps that the run's settings ask for.

The length of a global step applies to the pace, to the grace window and to the
clock of `sync.wait=exact`.

The warm-up shortens the global steps in the same way, but only for the pace and
that clock. The grace window, the throttle and all timeouts keep the lengths
that they have with the configured H.

During the warm-up of H, no more than 32 MiB of updates become due in a step,
and the guard can pause it. It shortens the global steps, whose higher numbers
show only in the store's keys and the event logs.

The pace has these limits:

- With few fragments it adapts slowly, because each round is one measurement.
- Once an uplink seems full, rounds are at least one upload apart, until 16
  intervals pass without a slow upload.
- On a nearly full link, uploads collide every few intervals, and the run slows
  down until the queue is gone.
- If only a learner's downlink is full, the pace can swing by a factor of two.
"""

from collections.abc import Sequence

from ddiloco.config.steerable import INTERVAL
from ddiloco.protocol import numbering
from ddiloco.protocol.messages import Change, Commit, Course, Throttle
from ddiloco.protocol.wire import Frozen


class Stretch(Frozen, frozen=True, array_like=True):
  """The global steps from one change of H to the next."""

  after: int  # It begins after this round.
  steps: int  # the inner steps from the run's start to that round
  interval: int  # H
  is_warmup: bool = False  # The configured H is still the first one.


class Pace(Frozen, frozen=True):
  """Converts between global steps and the fastest learner's inner steps."""

  first_interval: int = 1  # H0
  stretches: tuple[Stretch, ...] = ()  # ascending; none: H has never changed
  throttle: Throttle | None = None
  lead: int = 0  # of the commit's global step over its round; see `numbering`

  @property
  def least_ns(self) -> int:
    """The least time of a global step."""
    return self.throttle.step_ns if self.throttle else 0

  def find_interval(self, t: int, default: int) -> int:
    """Returns the configured H after round t; `default` if it never changed."""
    if not self.stretches:
      return default
    stretch = self._find(t)
    return self.first_interval if stretch.is_warmup else stretch.interval

  def find_warmup_interval(self, t: int) -> int | None:
    """Returns the H after round t, if the warm-up has lowered it."""
    if self.stretches and (stretch := self._find(t)).is_warmup:
      return stretch.interval
    return None

  def scale(self, t: int, step_ns: int) -> int:
    """Returns the time of a global step after round t, given an inner one's."""
    return max(self.scale_unthrottled(t, step_ns), self.least_ns)

  def scale_unthrottled(self, t: int, step_ns: int) -> int:
    """Like `scale`, but as if the network kept up."""
    if not self.stretches:
      return step_ns
    return step_ns * self.find_interval(t, 1) // self.first_interval

  def measure(self, first: int, last: int, step_ns: int) -> int:
    """Returns the time from one global step to another, across any changes."""
    if not self.stretches:
      return (last - first) * max(step_ns, self.least_ns)
    least_ns = (last - first) * self.least_ns
    scaled = 0  # in 1 / H0 of an inner step
    for stretch in reversed(self.stretches):
      is_oldest = stretch is self.stretches[0]
      begin = first if is_oldest else min(max(first, stretch.after), last)
      scaled, last = scaled + (last - begin) * stretch.interval, begin
    usual_ns = scaled * step_ns // self.first_interval
    return max(usual_ns, least_ns) if self.throttle else usual_ns

  def count_steps(self, t: int) -> int:
    """Returns the inner steps from the run's start until t is reached."""
    if not self.stretches:
      return t
    return _count_steps(self._find(t), t, self.first_interval)

  def find_global_step(self, steps: int) -> int:
    """Returns the last global step that so many inner steps reach."""
    if not self.stretches:
      return steps
    begun = [x for x in self.stretches if x.steps <= steps]
    stretch = begun[-1] if begun else self.stretches[0]
    taken = (steps - stretch.steps) * self.first_interval
    return stretch.after + taken // stretch.interval

  def _find(self, t: int) -> Stretch:
    for stretch in reversed(self.stretches):
      if stretch.after <= t:
        return stretch
    return self.stretches[0]


STEADY = Pace()


def read_commit(commit: Commit) -> Pace:
  """Returns the pace from a commit on."""
  return read(commit.course or Course(), commit.round, commit.throttle or None)


def read(course: Course, since: int, throttle: Throttle | None = None) -> Pace:
  """Returns the pace that a course announces.

  It is exact from one interval before round `since`. Older changes are left
  out, because a learner records the pace with every commit that it sees.
  """
  changes = [x for x in course.changes if INTERVAL in dict(x.settings)]
  warmup = course.warmup or ()
  if not (changes or warmup):
    return Pace(throttle=throttle) if throttle else STEADY
  first = warmup[0][1] if warmup else int(dict(changes[0].before)[INTERVAL])
  stages = [(after, h, h < first) for after, h in warmup[1:]]
  stages += [(x.round, int(dict(x.settings)[INTERVAL]), False) for x in changes]
  stretches = [Stretch(0, 0, first)]
  for after, interval, is_warmup in stages:
    steps = _count_steps(stretches[-1], after, first)
    stretches.append(Stretch(after, steps, interval, is_warmup))
  outdated = sum(x.after <= since - first for x in stretches[1:])
  lead = since - numbering.count_rounds(warmup, since)
  return Pace(first, tuple(stretches[outdated:]), throttle, lead)


def find_newest_interval(changes: Sequence[Change], first: int) -> int:
  """Returns the H after all these changes, in a run that began with `first`."""
  for change in reversed(changes):
    if INTERVAL in (values := dict(change.settings)):
      return int(values[INTERVAL])
  return first


def _count_steps(stretch: Stretch, t: int, first_interval: int) -> int:
  scaled = (t - stretch.after) * stretch.interval
  return stretch.steps + (scaled + first_interval - 1) // first_interval
