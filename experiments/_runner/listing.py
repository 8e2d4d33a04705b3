"""Describes the shipped studies and their claims, for `--list`."""

from . import (
  catalogue,
  verdicts,
)
from . import overview as overview_lib
from .paper import items

PAPER = "paper"  # the name of all studies of the paper together


def describe_all() -> str:
  """A line for each study with a published page, and for each of its claims."""
  lines, others = [], []
  for name in catalogue.names():
    if catalogue.published(name):
      lines.append(describe(name))
    else:
      others.append(name)
  lines.append(describe(PAPER))
  lines.append(f"{overview_lib.CANNOT}:")
  lines += [f"  {x} [{item}]" for item, x in overview_lib.UNTESTED.items()]
  lines.append(
    f"Without a published page (see --list NAME): {', '.join(others)}"
  )
  return "\n".join(lines)


def describe(name: str) -> str:
  """A line for a shipped study, and one for each of its claims."""
  if name == PAPER:
    return f"{PAPER}: runs {', '.join(items.STUDIES)}"
  of, docstring = catalogue.load(name)
  results = catalogue.published(name)
  minutes = catalogue.cost(results)
  cost = f"{minutes} minutes of a core" if minutes else ""
  about = ", ".join(filter(None, (of.paper, cost)))
  lines = [f"{name}: {docstring.strip().splitlines()[0]} [{about}]"]
  for claim in of.claims:
    measured, state, _ = verdicts.assess(results, claim)
    if verdicts.is_late(results, claim):
      measured = f"{measured}; {verdicts.LATE}"
    told = f"{claim.text}: {verdicts.bound(claim)}"
    lines.append(f"  {state:25}  {told}{measured and f' ({measured})'}")
  return "\n".join(lines)
