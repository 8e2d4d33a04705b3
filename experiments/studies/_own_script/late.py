"""The runs of `late_versions`. Each seed keeps its results."""

import dataclasses
import pathlib
from collections.abc import Iterator
from typing import TYPE_CHECKING
from unittest import mock

from msgspec.structs import replace

from ddiloco.engine.ports import Job, Pause

from . import arms

if TYPE_CHECKING:
  from ddiloco.engine.actor import Work
  from ddiloco.protocol.learner_types import Fetch

SEEDS = range(132_000, 132_022)
GROUP, LATE = "several learners", "joined, versions a step later"
_STEP_NS = 100_000_000
_ROUNDS_MAX = 1000


def measure(folder: pathlib.Path) -> Iterator[arms.Result]:
  """Yields the result of each arm. The folder's name is the seed."""
  from experiments.studies._own_script import scripts  # It imports JAX.

  script = scripts.draw(int(folder.name))
  if script.last and script.rounds <= _ROUNDS_MAX:
    yield from arms.measure_once(folder / "drawn", _train)


def _delay(job: Job[object]) -> Job[object]:
  event = yield from job
  yield Pause(_STEP_NS)
  return event


def _train(folder: pathlib.Path) -> arms.Outcome:
  from ddiloco.engine.learner.receiving import VersionLoader
  from experiments.studies._own_script import drawn, scripts  # They import JAX.

  fetch = VersionLoader.fetch

  def fetch_late(loader: VersionLoader, command: Fetch) -> Work:
    work = fetch(loader, command)
    return replace(work, job=_delay(work.job))

  seed = int(folder.parent.name)
  script = drawn.tune(scripts.draw(seed), seed)
  joined, steps = drawn.join(script, seed, {})
  with mock.patch.object(VersionLoader, "fetch", fetch_late):
    late, _ = drawn.join(script, seed, {})
  alone = drawn.train(script, seed, map(drawn.mix, steps))
  losses = {arms.ALONE: alone, arms.JOINED: joined, LATE: late}
  return GROUP, losses, dataclasses.asdict(script)
