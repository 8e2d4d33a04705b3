"""What a round has decided about one update."""

from msgspec import UnsetType

from ddiloco.protocol.messages import Commit
from ddiloco.protocol.wire import Frozen

_WEIGHT_MIN = 0.05


def is_negligible(weight: float | UnsetType) -> bool:
  """Whether an update with this weight counts as refused, not as merged work.

  A commit lists it with the merged ones, because its quorum may need it.
  """
  return (weight or 1.0) < _WEIGHT_MIN


def count_merged(commit: Commit) -> int:
  """Returns the number of a commit's updates that are not negligible."""
  return sum(not is_negligible(x.weight) for x in commit.counted)


class Verdict(Frozen, frozen=True):
  """The default is that of an ordinary update."""

  scale: float = 1.0  # multiplies its values
  weight: float = 1.0  # multiplies its weight in the merge
  harmful: bool = False  # It is left out, unless the quorum needs it.
  large: bool = False  # Its norm is far above its peers', which only names it.
  unusual: bool = False  # Its peak is far above the usual one.

  @property
  def is_ordinary(self) -> bool:
    """Whether the update is merged as it is."""
    return self.scale == 1 and not self.harmful
