"""What a round has decided about one update."""

from ddiloco.protocol.wire import Frozen


class Verdict(Frozen, frozen=True):
  """The default is that of an ordinary update."""

  scale: float = 1.0  # multiplies its values
  weight: float = 1.0  # multiplies its weight in the merge
  harmful: bool = False  # It is left out, unless the quorum needs it.
  large: bool = False  # It counts towards `Conduct.spread`.

  @property
  def is_ordinary(self) -> bool:
    """Whether the update is merged as it is."""
    return self.scale == 1 and not self.harmful
