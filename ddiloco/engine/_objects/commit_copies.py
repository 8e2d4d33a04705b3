"""Keeps second copies of the two commits without which a run cannot be opened.

These are commit 0 and the newest commit of each syncer shard. A copy is written
only after its commit has been created, so it never decides a round. It also
shows that the round exists: without it, a run that had lost its newest commit
would look like a run that is one round shorter.
"""

from collections.abc import Collection

from ddiloco.engine._interfaces import store
from ddiloco.engine.ports import Item, Job
from ddiloco.protocol import keys, messages, wire
from ddiloco.protocol.messages import Commit
from ddiloco.protocol.retention import SWEPT


class FromCopy(bytes):
  """The bytes of commit 0, where an exchange had to read them from the copy."""


def is_intact(item: Item | None) -> bool:
  """Whether an object holds a commit."""
  if item is None:
    return False
  try:
    messages.decode(Commit, item.value)
  except wire.WireError:
    return False
  return True


def write(t: int, data: bytes) -> Job[None]:
  """Stores the copy of a commit that has been created."""
  yield from store.aside(store.put(keys.commit_copy(t), data, durable=not t))


def list_rounds() -> Job[list[int]]:
  """Returns the rounds that have a copy, ascending."""
  names = yield from store.aside(store.list_keys(keys.COPIES))
  return [t for t in map(keys.commit_copy_round, names) if t is not None]


def list_later() -> Job[list[str]]:
  """Returns keys of commits after the first, or of their copies, ascending."""
  if copies := [keys.commit_copy(t) for t in (yield from list_rounds()) if t]:
    return copies
  names = yield from store.aside(store.list_keys(keys.COMMITS))
  return [name for name in names if keys.commit_round(name)]


def explain_lost_start(where: str) -> Job[str]:
  """Returns why no run may be created in an exchange that lacks commit 0.

  It is empty if the exchange has no commits, or if commit 0 has just appeared.
  """
  if not (yield from list_later()):
    return ""
  if (yield from store.get(keys.commit(0), aside=True)):
    return ""
  return (
    f"the run in {where} has later commits, but commit 0 and its copy are "
    "gone. Does a lifecycle rule or a purge delete old objects there? ddiloco "
    "export still works with the run's workdir, and ddiloco restore --newest "
    "--into=DIR continues it."
  )


def read(t: int) -> Job[Item | None]:
  """Returns the copy of a commit, if there is an intact one."""
  item = yield from store.get(keys.commit_copy(t), aside=True)
  return item if is_intact(item) else None


def replace_damaged(t: int, item: Item) -> Job[Item]:
  """Returns what a reader should use in place of a stored commit.

  A damaged commit is replaced by its copy. If the run has gone on, it counts as
  emptied, so that the reader skips it.
  """
  if item.value == SWEPT or is_intact(item):
    return item
  if copy := (yield from read(t)):
    return copy
  passed = max((yield from list_rounds()), default=0) > t > 0
  return Item(SWEPT, item.generation) if passed else item


def repair(t: int) -> Job[str | None]:
  """Rewrites a commit from its copy, or the reverse; returns the key written.

  If both are gone, the exchange has been emptied, and nothing is written.
  """
  names = keys.commit(t), keys.commit_copy(t)
  commit, copy = yield from store.get_all(names, aside=True)
  if commit and isinstance(commit.value, FromCopy):
    yield from store.put(names[0], bytes(commit.value), durable=True)
    return names[0]
  if commit and is_intact(commit) and not is_intact(copy):
    yield from write(t, commit.value)
    return names[1]
  sound = commit and (commit.value == SWEPT or is_intact(commit))
  if sound or not (copy and is_intact(copy)):
    return None
  swap = names[0], copy.value, commit.generation if commit else None
  return names[0] if (yield from store.compare_and_swap(*swap)) else None


def delete(rounds: Collection[int]) -> Job[None]:
  """Deletes the copies of these commits, except that of commit 0."""
  names = [keys.commit_copy(t) for t in rounds if t]
  yield from store.aside(store.delete_all(names))
