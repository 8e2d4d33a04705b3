"""Compares the measured link with the measured steps."""

from ddiloco._selftest.record import CheckResult, Steps, StoreLink
from ddiloco.config import Config, seconds_to_ns
from ddiloco.engine._run.sizes import BYTES_PER_GIGABIT, Sizes
from ddiloco.protocol._pacing import throttle
from ddiloco.protocol.messages import Timing
from ddiloco.protocol.rules import rules_without_run
from ddiloco.types import SECOND_NS

_ROUND_TRIPS = 2  # of a round's records, besides its update and its step


def check(
  config: Config, sizes: Sizes, store: StoreLink, steps: Steps
) -> CheckResult:
  """Whether the link is fast enough for the configured H."""
  cycle_s = config.sync.interval_steps * steps.step_s
  up_s = sum(sizes.answer) / (store.up_gbps * BYTES_PER_GIGABIT)
  down_s = sum(sizes.step) / (store.down_gbps * BYTES_PER_GIGABIT)
  busy = max(up_s, down_s) / cycle_s
  fetch_s = store.update_down_s * max(max(sizes.step) / store.update_bytes, 1)
  fetch_s = min(fetch_s, store.fragment_down_s)
  round_s = store.update_up_s + fetch_s + _ROUND_TRIPS * store.round_trip_s
  join_s = store.fragment_down_s * sizes.model / store.fragment_bytes
  text = (
    f"the link is busy {busy:.0%} of the time, the largest round's transfers "
    f"take {round_s / steps.step_s:.3g} steps, and downloading the model "
    f"takes {join_s:.3g} s"
  )
  rules = rules_without_run(config)
  if rules.paced:
    timing = Timing(
      upload_ns=seconds_to_ns(store.update_up_s),
      trip_ns=seconds_to_ns(round_s - fetch_s),
      download_ns=seconds_to_ns(fetch_s),
      crowded=up_s > cycle_s,
    )
    no_syncer = throttle.SyncerTiming(0, 0)
    need = throttle.compute_need(timing, no_syncer, rules)
    stretch = max(busy, need.step_ns / SECOND_NS / steps.step_s)
    real = stretch * config.sync.interval_steps
    effect = f"this link alone makes the real H about {real:,.0f}"
  else:
    stretch = max(busy, round_s / cycle_s)
    effect = "learners wait for this link"
  if stretch <= 1:
    return CheckResult("ok", text)
  return CheckResult(
    "warn",
    text,
    f"With sync.interval_steps = {config.sync.interval_steps}, {effect}. "
    "Choose lighter codecs or a nearer store; ddiloco plan --selftest=FILE "
    "suggests settings.",
  )
