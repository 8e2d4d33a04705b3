"""Chooses the gcloud flags that request each slice from its own capacity.

The flags follow docs.cloud.google.com/tpu/docs/consume-reservation and the
source of `gcloud compute tpus queued-resources create`. That command sends
contradictory flags to Google without complaint.
"""

import enum
from collections.abc import Sequence
from typing import NamedTuple

from ddiloco._cloud.deployment import Deployment, Machine

_FLEX_DURATION = "168h"  # Google's maximum. The keeper then requests a new one.


class Capacity(enum.StrEnum):
  """A kind of capacity, named as the printed plan names it."""

  ON_DEMAND = "on demand"
  SPOT = "spot"
  FLEX = "Flex-start"
  RESERVED = "reservation"


_MODEL, _HOST = "--provisioning-model", "--reservation-host-"
# The capacity that a flag, or a value of --provisioning-model, selects.
_SELECTORS = {
  "--spot": Capacity.SPOT,
  "--best-effort": Capacity.SPOT,
  "--reserved": Capacity.RESERVED,
  "--reservation": Capacity.RESERVED,
  f"{_HOST}project": Capacity.RESERVED,
  f"{_HOST}folder": Capacity.RESERVED,
  f"{_HOST}organization": Capacity.RESERVED,
}
_MODELS = {
  "spot": Capacity.SPOT,
  "flex-start": Capacity.FLEX,
  "reservation-bound": Capacity.RESERVED,
}
_GUARANTEED = (Capacity.ON_DEMAND, Capacity.RESERVED)
# The flags that select nothing, but apply only to some kinds of capacity.
_MODIFIERS = {
  _MODEL: _GUARANTEED,  # with the value "standard"
  "--guaranteed": _GUARANTEED,
  "--min-duration": _GUARANTEED,
  "--max-run-duration": (Capacity.FLEX,),
}


class _Flag(NamedTuple):
  """One flag. Its value follows an equals sign, or is the next word."""

  words: tuple[str, ...]

  @property
  def name(self) -> str:
    return self.words[0].partition("=")[0]

  @property
  def selected(self) -> Capacity | None:
    if self.name != _MODEL:
      return _SELECTORS.get(self.name)
    value = self.words[-1].rpartition("=")[2]
    return _MODELS.get(value.lower().replace("_", "-"))


def _parse_flags(words: Sequence[str]) -> list[_Flag]:
  flags: list[_Flag] = []
  for word in words:
    if word.startswith("--") or not flags:
      flags.append(_Flag((word,)))
    else:
      flags[-1] = _Flag((*flags[-1].words, word))
  return flags


def find_capacity(deployment: Deployment, machine: Machine) -> Capacity:
  """A machine's capacity. --tpu_flags decides it for a slice that has none."""
  if machine.reserved or machine.reservation:
    return Capacity.RESERVED
  if machine.flex:
    return Capacity.FLEX
  if machine.spot:
    return Capacity.SPOT
  flags = _parse_flags(deployment.tpu_flags if machine.is_slice else ())
  return next((x.selected for x in flags if x.selected), Capacity.ON_DEMAND)


def describe(deployment: Deployment, machine: Machine) -> str:
  """How a machine is billed, in words."""
  return f"{find_capacity(deployment, machine)} {machine.reservation}".rstrip()


def list_flags(deployment: Deployment, machine: Machine) -> list[str]:
  """A slice's own flags, and those of --tpu_flags that apply, which win."""
  given = _select_given(deployment, machine)
  names = {flag.name for flag in given}
  own = ["--spot"] * machine.spot
  if machine.flex:
    own += [f"{_MODEL}=flex-start", f"--max-run-duration={_FLEX_DURATION}"]
  if machine.reservation:
    own.append(f"--reservation={machine.reservation}")
    if not machine.reserved and "--reserved" not in names:
      own.append(f"{_MODEL}=reservation-bound")
  elif machine.reserved:
    own.append("--reserved")
  kept = [word for word in own if word.partition("=")[0] not in names]
  return kept + [word for flag in given for word in flag.words]


def list_unused_flags(deployment: Deployment) -> list[str]:
  """The names in --tpu_flags that apply to no slice's capacity."""
  used = {x for y in deployment.slices for x in _select_given(deployment, y)}
  return [x.name for x in _parse_flags(deployment.tpu_flags) if x not in used]


def _select_given(deployment: Deployment, machine: Machine) -> list[_Flag]:
  """The flags of --tpu_flags, without those for another kind of capacity."""
  capacity = find_capacity(deployment, machine)

  def applies(flag: _Flag) -> bool:
    if machine.reservation and flag.name.startswith(_HOST):
      return False  # gcloud refuses these beside a reservation's name.
    if flag.selected is not None:
      return flag.selected is capacity
    return capacity in _MODIFIERS.get(flag.name, (capacity,))

  return list(filter(applies, _parse_flags(deployment.tpu_flags)))
