"""Makes the replicas of data-parallel training in PyTorch one learner.

The first process is an ordinary learner. After each call of the island, it
sends the others the outcome and the pieces of parameters that it has replaced.
While it joins, leaves or waits for peers, it also sends an empty message every
second, so that their collective does not time out.
"""

import contextlib
import threading
from collections.abc import Iterator

import msgspec
import numpy as np

from ddiloco.config import Config
from ddiloco.engine import loop_buffers
from ddiloco.loop import buffers
from ddiloco.loop.background import run_beside
from ddiloco.loop.ending import IslandDiverged
from ddiloco.loop.interfaces import ProcessGroup
from ddiloco.loop.observers import LoopStep
from ddiloco.loop.roles import LeaderRole, Role

_KEEP_ALIVE_S = 1.0


class _Outcome(msgspec.Struct, frozen=True):
  """The leader's state after a call, or the error that the call has raised."""

  call: str
  error: str = ""
  learner: int | None = None
  round: int = 0
  tokens: int = 0
  interval_steps: int = 0
  own_interval: int = 0
  over: str = ""
  values: bytes = b""  # of an average, or the buffers that a start restores


def announce_failure(
  group: ProcessGroup, error: Exception, call: str = "start"
) -> None:
  """Tells the other processes of the leader's error, so that none waits."""
  text = f"{type(error).__name__}: {error}"
  with contextlib.suppress(RuntimeError):  # They may be gone already.
    group.broadcast(msgspec.msgpack.encode(_Outcome(call, text)))


@contextlib.contextmanager
def _keeping_alive(group: ProcessGroup) -> Iterator[None]:
  """Keeps the other processes waiting; the block must not use the group."""

  def repeat(done: threading.Event) -> None:
    # The group's timeout bounds each call. If one fails, so does the broadcast
    # of the outcome.
    with contextlib.suppress(RuntimeError):
      while not done.wait(_KEEP_ALIVE_S) and group.is_open:
        group.keep_alive()

  with run_beside(repeat):
    yield


class LeadingRank(LeaderRole):
  """The first process. `group` must be set before it starts."""

  group: ProcessGroup
  _restored = b""  # the stored buffers, until the others have them

  @contextlib.contextmanager
  def _announcing(self, call: str) -> Iterator[list[bytes]]:
    values: list[bytes] = []
    try:
      yield values
    except Exception as error:
      if self.group.is_open:
        announce_failure(self.group, error, call)
      raise
    intervals = self.interval_steps, self.own_interval
    state = self.round, self.tokens, *intervals, self.over
    outcome = _Outcome(call, "", self.learner, *state, b"".join(values))
    if self.group.is_open:
      self.group.broadcast(msgspec.msgpack.encode(outcome))

  def start(self) -> None:
    """See `Role`."""
    with self._announcing("start") as shared, _keeping_alive(self.group):
      super().start()
      shared.append(self._restored)
      self._restored = b""

  def _share_buffers(self, stored: loop_buffers.Stored) -> None:
    self._restored = stored.encode()

  def step(self, step: LoopStep) -> None:
    """See `Role`."""
    with self._announcing("step"):
      super().step(step)

  def leave(self, reason: str, *, keeps_weights: bool) -> None:
    """See `Role`."""
    with self._announcing("close"), _keeping_alive(self.group):
      super().leave(reason, keeps_weights=keeps_weights)

  def take_model(
    self, *, waits: bool, timeout_s: float | None, keeps_weights: bool
  ) -> None:
    """See `Role`."""
    with self._announcing("final_params"), _keeping_alive(self.group):
      super().take_model(
        waits=waits, timeout_s=timeout_s, keeps_weights=keeps_weights
      )

  def average(self, digest: str, values: np.ndarray) -> np.ndarray:
    """See `Role`."""
    with self._announcing("average") as shared, _keeping_alive(self.group):
      mean = super().average(digest, values)
      shared.append(mean.tobytes())
    return mean


class FollowingRank(Role):
  """Any other process."""

  group: ProcessGroup
  config = Config()

  def __init__(
    self, params: object, learner: int | None, group: ProcessGroup
  ) -> None:
    super().__init__(params, learner, None)
    self.group = group

  def _follow(self, call: str) -> _Outcome:
    outcome = msgspec.msgpack.decode(self.group.broadcast(), type=_Outcome)
    if outcome.error:
      is_diverged = outcome.error.startswith(FloatingPointError.__name__)
      kind = IslandDiverged if is_diverged else RuntimeError
      raise kind(f"the learner's first process failed: {outcome.error}")
    if outcome.call != call:
      raise RuntimeError(
        f"this process called island.{call}, but the first one "
        f"island.{outcome.call}. All must make the same calls in one order."
      )
    self.learner, self.over = outcome.learner, outcome.over
    self.round, self.tokens = outcome.round, outcome.tokens
    self.interval_steps = outcome.interval_steps
    self.own_interval = outcome.own_interval
    return outcome

  def start(self) -> None:
    """See `Role`."""
    self._make_tree(replicated=False)
    if restored := self._follow("start").values:
      buffers.write(self.list_buffers(), loop_buffers.decode(restored).arrays)

  def lend(self, opt_state: object) -> contextlib.AbstractContextManager[None]:
    """See `Role`. The first process has the same state."""
    return contextlib.nullcontext()

  def step(self, step: LoopStep) -> None:
    """See `Role`."""
    self._follow("step")

  def leave(self, reason: str, *, keeps_weights: bool) -> None:
    """See `Role`."""
    if self.group.is_open:
      self._follow("close")
    self.over = self.over or reason

  def abort(self, reason: str) -> None:
    """See `Role`."""
    self.over = self.over or reason

  def take_model(
    self, *, waits: bool, timeout_s: float | None, keeps_weights: bool
  ) -> None:
    """See `Role`."""
    self._follow("final_params")

  def average(self, digest: str, values: np.ndarray) -> np.ndarray:
    """See `Role`."""
    return np.frombuffer(self._follow("average").values, values.dtype)
