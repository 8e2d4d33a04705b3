"""Reads the records of joined loops that are stored twice."""

from collections.abc import Callable

from ddiloco.store.interface import DamagedRun, Exchange


def read_either_copy[T](
  exchange: Exchange,
  names: tuple[str, str],
  decode: Callable[[bytes], T],
  what: str,
  *,
  remedy: str = "",
  repairs: bool = False,
) -> T | None:
  """Returns the first intact one of two objects; None if there is neither.

  With `repairs`, it writes the other one again if that is lost or damaged.

  Raises:
    DamagedRun: `decode` has raised `ValueError` for all that there are. The
      message says `what` they record, and ends with the `remedy`, which is by
      default to train again.
  """
  items = {name: exchange.get(name) for name in names}
  intact: dict[str, tuple[bytes, T]] = {}
  damage = ""
  for name, item in items.items():
    try:
      if item is not None:
        intact[name] = item.value, decode(item.value)
    except ValueError as error:
      damage = damage or f"{name} is damaged: {error}"
  if not intact:
    if damage:
      remedy = remedy or (
        f"Or delete {' and '.join(names)} there, and train again with the "
        "model that the run began with."
      )
      raise DamagedRun(
        f"{damage}. It records {what}, and has no intact copy. Bring it back "
        f"from a copy of the exchange. {remedy}"
      )
    return None
  data, record = next(iter(intact.values()))
  for name, item in items.items():
    if repairs and name not in intact:
      put = exchange.put_if_absent if item is None else exchange.put
      put(name, data, durable=True)
  return record
