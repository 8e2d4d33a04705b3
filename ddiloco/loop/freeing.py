"""Frees the small leaves of a loop's previous step, while its next one runs.

The learner is the last to hold these arrays. Freeing hundreds of them takes as
long as the call that has made them, and would lengthen every `Island.step`.
Large leaves are freed at once, because the next step needs their memory.
"""

import math
import operator
from collections.abc import Mapping
from concurrent.futures import Future, ThreadPoolExecutor

from ddiloco.loop.leaves import Leaves, Shape

_BYTES_MAX = 1 << 25  # of all leaves that wait to be freed, in f32
_LEAVES_MIN = 32  # Fewer are freed sooner than a thread is woken.


class Freeing:
  """Holds the leaves of at most one step."""

  def __init__(self, shapes: Mapping[str, Shape]) -> None:
    """Takes the shapes of the leaves, of which it chooses the smallest."""
    paths, room = [], _BYTES_MAX
    for path in sorted(shapes, key=lambda x: math.prod(shapes[x])):
      if (room := room - 4 * math.prod(shapes[path])) >= 0:
        paths.append(path)
    is_worthwhile = len(paths) >= _LEAVES_MIN
    self._select = operator.itemgetter(*paths) if is_worthwhile else None
    self._thread = ThreadPoolExecutor(1, "freeing")
    self._held: list[object] = []
    self._last: Future[None] | None = None

  def hold(self, leaves: Leaves) -> None:
    """Keeps the small ones of these leaves, unless the thread is behind."""
    if self._select and (self._last is None or self._last.done()):
      self._held = [self._select(leaves)]

  def start(self) -> None:
    """Lets go of them in the thread."""
    if self._held:
      held, self._held = self._held, []
      self._last = self._thread.submit(held.clear)
