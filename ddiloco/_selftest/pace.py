"""Compares the measured link with the measured steps."""

from ddiloco._selftest.record import Outcome, Steps, Store
from ddiloco.config import Config
from ddiloco.engine._run.sizes import BYTES_PER_GIGABIT, Sizes

_ROUND_TRIPS = 2  # of a round's records, besides its update and its step


def check(config: Config, sizes: Sizes, store: Store, steps: Steps) -> Outcome:
  """Whether the link carries one version of every fragment in H steps."""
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
  if busy <= 1 and round_s <= cycle_s:
    return Outcome("ok", text)
  return Outcome(
    "warn",
    text,
    f"This island cannot keep up with sync.interval_steps = "
    f"{config.sync.interval_steps}. Raise it, or choose smaller codecs; "
    "ddiloco plan --selftest=FILE suggests values.",
  )
