"""How a check of recorded event logs says that it has failed."""


class Broken(Exception):
  """A log breaks a promise of the protocol; the message says which."""


def require(holds: object, promise: str) -> None:
  """Raises `Broken` unless the promise holds."""
  if not holds:
    raise Broken(promise)


def require_equal(found: object, expected: object, what: str) -> None:
  """Raises `Broken`, with both values, unless they are equal."""
  if found != expected:
    raise Broken(f"{what} must be {expected}, not {found}")
