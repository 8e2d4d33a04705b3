"""Trains `byo_jax` on hard networks: with the defaults, and with H set by hand.

A large H would merge every token and train badly, so the pace is judged by the
loss. The runs with a hand-set H are not throttled.
"""

import contextlib
import json
import pathlib
from collections.abc import Iterator, Mapping
from typing import NamedTuple
from unittest import mock

from ddiloco import _shipped
from ddiloco._launch import common, simulate  # type: ignore[attr-defined]

from ..study import _set_flags, config_of

_SHARED = {
  "stop.rounds": 0,
  "stop.tokens": 3 * 1200 * 64,  # 1,200 steps of each learner
  "options.batch_size": 64,
  "options.hidden": 64,
  "options.learning_rate": 0.025,
  "sync.fragmentation": "balanced_sub_tensor",
  "live.checkpoint_every_steps": 0,
  "learners.threads": 1,
}
# In int4, this model's updates are hardly larger than the run's records.
_SLOW_LINK: dict[str, float | str] = {
  "sim.link_gbps": "1,1,0.000348",
  "codec.up": "f32",
  "codec.down": "none",
}
# One fragment, two learners, 600 steps, and `byo_jax`'s own model.
_SHORT_RUN = {
  "sync.num_fragments": 1,
  "learners.count": 2,
  "stop.tokens": 2 * 600 * 256,
  "options.batch_size": 256,
  "options.hidden": 128,
  "options.learning_rate": 0.05,
}


class Place(NamedTuple):
  """A network or a fault, and the values of H that one might choose for it."""

  keys: Mapping[str, float | str]
  intervals: tuple[int, ...]
  faults: str = ""


PLACES = {
  "steps of 0.1 s, requests of 100 ms": Place(
    {"sim.delay_s": 0.05}, (24, 48, 96)
  ),
  "steps of 0.1 s, requests of 300 ms": Place(
    {"sim.delay_s": 0.15}, (96, 192, 384)
  ),
  "steps of 10 ms, requests of 20 ms": Place(
    {"sim.step_s": 0.01, "sim.delay_s": 0.01}, (48, 96, 192)
  ),
  "one link is 10% too slow, 24 fragments": Place(
    {**_SLOW_LINK, "sync.num_fragments": 24}, (24, 48, 96)
  ),
  "one link is 10% too slow": Place(_SLOW_LINK, (24, 48, 96)),
  "one link has 46 kbit/s": Place(
    {"sim.link_gbps": "1,1,0.000046"}, (24, 48, 96)
  ),
  "all learners pause for a minute": Place(
    {},
    (24, 48, 96),
    "; ".join(f"at 30s hang learner {m} for 60s" for m in range(3)),
  ),
  "one fragment; no syncer for half of the run": Place(
    {"sync.num_fragments": 1}, (24, 48, 96), "at 30s kill syncer for 60s"
  ),
  "one fragment; no fault": Place({"sync.num_fragments": 1}, ()),
  "short run; no syncer for half of it": Place(
    _SHORT_RUN, (), "at round 120 kill syncer for 30s"
  ),
  "short run; no fault": Place(_SHORT_RUN, ()),
  "short run without the recipe; no syncer for half of it": Place(
    {**_SHORT_RUN, "recipe": "none"}, (), "at round 120 kill syncer for 30s"
  ),
  "short run without the recipe; no fault": Place(
    {**_SHORT_RUN, "recipe": "none"}, ()
  ),
}


def train(place: Place, workdir: pathlib.Path, interval: int = 0) -> str:
  """Returns a run's held-out loss, merged share and H; 0 is the default H."""
  keys = {**_SHARED, **place.keys}
  if interval:
    keys["sync.interval_steps"] = interval
  command = ["--config=byo_jax", f"--faults={place.faults}"]
  command += [f"--config.{key}={value}" for key, value in keys.items()]
  workdir.mkdir(parents=True)
  config = config_of(command)
  _set_flags(command)
  with contextlib.ExitStack() as stack:
    log = stack.enter_context((workdir / "log.txt").open("w"))
    stack.enter_context(contextlib.redirect_stdout(log))
    stack.enter_context(contextlib.redirect_stderr(log))
    if interval:
      rule = "ddiloco.protocol._pacing.throttle.announce"
      stack.enter_context(mock.patch(rule, return_value=None))
    if code := simulate.simulate(workdir, config):
      raise RuntimeError(f"a run ended with {code}; see {log.name}")
  summary = json.loads((workdir / "summary.json").read_text())
  share = summary["tokens_merged"] / summary["tokens_processed"]
  shown = interval or summary.get("interval_steps", "?")
  return f"{summary['eval']['loss']:.3f} (H = {shown}, {share:.0%})"


def list_rows(folder: pathlib.Path, *, by_hand: bool) -> Iterator[list[str]]:
  """Yields a row for each place."""
  _shipped.prepare_imports()
  flags = ["--config=byo_jax", "--config.learners.threads=1"]
  _set_flags(flags)
  common.prepare_simulation(config_of(flags), folder)
  for i, (name, place) in enumerate(PLACES.items()):
    intervals = (0, *place.intervals) if by_hand else (0,)
    yield [name, *(train(place, folder / f"{i}-{h}", h) for h in intervals)]
