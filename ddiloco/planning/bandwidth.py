"""How much bandwidth between sites keeps their chips busy (Table 13, Fig. 13).

Of a step of T seconds the first third is the forward pass. What is to be sent
is cut into buckets that are ready one after the other over the backward pass;
one serial queue takes them to the other sites. A ring of D sites moves
2 (D - 1) / D times the bits. What a step has sent must be there before the
step `overlap` + 1 later begins; until then everybody waits. Compute
utilisation is the share of time that is not waited.
"""

import dataclasses
import math
from collections.abc import Mapping, Sequence
from typing import Any

from ddiloco.config import ConfigError
from ddiloco.config.schema import key
from ddiloco.planning.assumptions import Checked
from ddiloco.protocol.schedule import Schedule
from ddiloco.report.formats import columns

BUCKETS = 128  # of the whole model
STEPS = 1_000
GIGABIT = 1e9
_FORWARD = 1 / 3  # of a step
_LIMITS_GBPS = (0.0, 1e5)
_HALVINGS_MAX = 60

UTILISATIONS = (50, 75, 90, 95, 99)  # %
SITES = ((1.0, 2), (5.0, 2), (1.0, 8), (5.0, 8))  # seconds a step, sites
PARAMETERS = 5e9
FRAGMENTS, INTERVAL, OVERLAP = 14, 100, 2  # P, H, tau
_BF16, _INT4 = 16, 4  # bits
# Where the paper's search for a bandwidth seems to end: its 99% column shows
# that, not what is needed.
_TABLE_TOLERANCE = 0.0075
_PRINTED = {
  "data_parallel": (
    (49, 81, 104, 113, 195),
    (9.5, 16, 21, 23, 49),
    (85, 140, 183, 198, 391),
    (17, 28, 37, 40, 49),
  ),
  "decoupled": (
    (0.58, 1.2, 1.7, 1.9, 2.2),
    (0.12, 0.23, 0.34, 0.39, 0.43),
    (1.0, 2.0, 3.0, 3.3, 3.8),
    (0.21, 0.40, 0.59, 0.68, 0.75),
  ),
  "decoupled_int4": (
    (0.15, 0.29, 0.43, 0.49, 0.53),
    (0.03, 0.06, 0.08, 0.10, 0.11),
    (0.26, 0.51, 0.75, 0.84, 0.94),
    (0.05, 0.10, 0.15, 0.17, 0.19),
  ),
}


@dataclasses.dataclass(frozen=True)
class Link(Checked):
  """The slowest way between two sites."""

  latency_s: float = key(
    0.0, "latency of the slowest link, in seconds", "0 <= x < inf"
  )
  loss: float = key(
    0.0, "share of the data that the link must send again", "0 <= x < 1"
  )


PERFECT = Link()


@dataclasses.dataclass(frozen=True)
class Traffic:
  """What is sent when: fragment p's bits at the rounds it is due.

  Without a schedule all is sent at every step, as data-parallel training does.
  """

  bits: Sequence[float]  # of each fragment, one way, before the ring
  schedule: Schedule = Schedule(1, 1, 0)
  sites: int = 2

  def __post_init__(self):
    if self.sites < 2:
      raise ConfigError(f"sites = {self.sites}: at least 2 are needed")

  @property
  def ring(self) -> float:
    """What a ring all-reduce moves, over what is reduced."""
    return 2 * (self.sites - 1) / self.sites

  def sent(self, t: int) -> float:
    """Bits of step t, over the ring."""
    return self.ring * sum(self.bits[p] for p in self.schedule.fragments(t))


def slowest_gbps(links: Sequence[str]) -> float | None:
  """A ring is as fast as its slowest link; None without any. `ConfigError`."""
  speeds = []
  for text in links:
    try:
      speeds.append(float(text))
    except ValueError:
      speeds.append(math.nan)
    if not 0 < speeds[-1] < math.inf:
      raise ConfigError(
        f"wan_gbps = {text!r}: give a positive number for each link"
      )
  return min(speeds, default=None)


def utilisation(
  traffic: Traffic,
  gbps: float,
  *,
  step_s: float,
  link: Link = PERFECT,
  steps: int = STEPS,
) -> float:
  """Compute utilisation at a bandwidth; `ConfigError` for an absurd step."""
  if not 0 < step_s < math.inf:
    raise ConfigError(f"step_s = {step_s}: must be positive")
  now_s, free_s, waited_s = 0.0, 0.0, 0.0
  due_s: dict[int, float] = {}  # when it is there, by the step that needs it
  rate = gbps * GIGABIT * (1 - link.loss)
  total = sum(traffic.bits) * traffic.ring
  for t in range(1, steps + 1):
    begin_s = max(due_s.pop(t, 0.0), now_s)
    waited_s += begin_s - now_s
    now_s = begin_s
    bits = traffic.sent(t)
    if bits:
      free_s = _last_bucket_s(bits / rate, bits / total, now_s, free_s, step_s)
      due_s[t + traffic.schedule.overlap + 1] = free_s + link.latency_s
    now_s += step_s
  return steps * step_s / (steps * step_s + waited_s)


def _last_bucket_s(
  send_s: float, share: float, start_s: float, free_s: float, step_s: float
) -> float:
  """When a queue that was busy until `free_s` has sent all of a step.

  Buckets are alike and ready at even intervals, so the last one waits for all
  from the queue's freeing on, or from the first one's, or for none.
  """
  count = max(round(BUCKETS * share), 1)
  bucket_s = send_s / count
  backward_s = (1 - _FORWARD) * step_s
  first_s = start_s + _FORWARD * step_s + backward_s / count
  return max(free_s + send_s, first_s + send_s, start_s + step_s + bucket_s)


def needed_gbps(
  traffic: Traffic,
  target: float,
  *,
  step_s: float,
  link: Link = PERFECT,
  tolerance: float = 1e-4,
) -> float:
  """The bandwidth for a compute utilisation from 0 to 1, by bisection.

  It ends within `tolerance`. Raises `ConfigError` where none is enough.
  """
  low, high = _LIMITS_GBPS
  for _ in range(_HALVINGS_MAX):
    gbps = (low + high) / 2
    reached = utilisation(traffic, gbps, step_s=step_s, link=link)
    if abs(reached - target) <= tolerance:
      return gbps
    low, high = (gbps, high) if reached < target else (low, gbps)
  best = utilisation(traffic, _LIMITS_GBPS[1], step_s=step_s, link=link)
  if best < target:
    raise ConfigError(
      f"no bandwidth gives a utilization of {target:.1%}: at "
      f"{_LIMITS_GBPS[1]:g} Gbit/s it is {best:.1%}, because the latency is "
      f"{link.latency_s:g} s and the overlap is only "
      f"{traffic.schedule.overlap} steps of {step_s:g} s. Raise the overlap "
      "(sync.overlap_steps)."
    )
  return gbps


# --- The paper's table -------------------------------------------------------


def sent_by_method(sites: int) -> dict[str, Traffic]:
  """What each method sends of the table's model.

  Fragments as the printed rows fit: the text says H = P = 24, of which 80 Gbit
  in 24 steps of 1 s are 3.33 Gbit/s, and 2.2 are printed for 99%.
  """
  sent = {"data_parallel": Traffic([PARAMETERS * _BF16], sites=sites)}
  schedule = Schedule(FRAGMENTS, INTERVAL, OVERLAP)
  for method, bits in (("decoupled", _BF16), ("decoupled_int4", _INT4)):
    sizes = [PARAMETERS * bits / FRAGMENTS] * FRAGMENTS
    sent[method] = Traffic(sizes, schedule, sites)
  return sent


def table() -> list[dict[str, Any]]:
  """The numbers of Table 13, in its order, each with the printed one.

  Data-parallel rows have `needed_gbps` too: see `_TABLE_TOLERANCE`.
  """
  table = []
  for i, (step_s, sites) in enumerate(SITES):
    sent = sent_by_method(sites)
    rows = needed(sent, step_s=step_s, tolerance=_TABLE_TOLERANCE)
    printed = [number for method in sent for number in _PRINTED[method][i]]
    for row, number in zip(rows, printed, strict=True):
      row["printed"] = number
      if row["method"] == "data_parallel":
        target = row["utilisation"] / 100
        row["needed_gbps"] = needed_gbps(
          sent["data_parallel"], target, step_s=step_s
        )
    table += rows
  return table


def needed(
  sent: Mapping[str, Traffic], *, step_s: float, **options: Any
) -> list[dict[str, Any]]:
  """Rows for traffic by name; `options` are those of `needed_gbps`."""
  return [
    {
      "step_s": step_s,
      "sites": item.sites,
      "method": name,
      "utilisation": percent,
      "gbps": needed_gbps(item, percent / 100, step_s=step_s, **options),
    }
    for name, item in sent.items()
    for percent in UTILISATIONS
  ]


def text(rows: Sequence[dict[str, Any]]) -> str:
  """Rows for a terminal: Gbit/s, and the printed ones in brackets."""
  percents = dict.fromkeys(row["utilisation"] for row in rows)
  lines: dict[str, list[str]] = {}
  for row in rows:
    name = f"{row['step_s']:g} s, {row['sites']} sites, {row['method']}"
    printed = f" ({row['printed']:g})" if "printed" in row else ""
    lines.setdefault(name, [name]).append(f"{row['gbps']:.3g}{printed}")
  head = ["Gbit/s for a utilisation of", *(f"{p}%" for p in percents)]
  return "\n".join(columns(head, lines.values(), words=[0]))
