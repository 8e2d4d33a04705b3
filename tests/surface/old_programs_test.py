"""The example programs and joined loops of each release still train."""

import json
import re

import pytest

from tests.launch.commands import done
from tests.live.island_test import free_port
from tests.live.loop.hosts_test import Script
from tests.surface import frozen
from tests.surface.surface_test import RELEASED

PROGRAMS = [
  (name, release)
  for name in ("byo_jax", "byo_flax")
  for release in frozen.list_releases(f"{name}_config", f"{name}_model")
]
# What each loop prints, and the range in which it is only after training.
LOOPS = {
  "jax_loop": ("loss", 0, 4),
  "flax_loop": ("loss", 0, 4),
  "nnx_loop": ("accuracy", 0.5, 1),
  "sharded_loop": ("loss", 0, 0.5),
}


def test_every_recorded_release_has_its_programs():
  for release, record in RELEASED.items():
    assert frozen.COMMITS.get(release) == record["commit"], (
      "Add it to frozen.py."
    )


@pytest.mark.parametrize("release", frozen.COMMITS)
def test_the_copies_are_verbatim(release):
  for name, (_, releases) in frozen.COPIES.items():
    if release in releases:
      copy = frozen.find(release, name).read_bytes()
      assert copy == frozen.read_original(release, name), name


@pytest.mark.soak
@pytest.mark.parametrize("name, release", PROGRAMS)
def test_a_program_trains(name, release, tmp_path):
  done(
    "simulate",
    f"--workdir={tmp_path}",
    f"--config={frozen.find(release, f'{name}_config')}",
    f"--config.program={frozen.find_module(release, f'{name}_model')}:build",
    "--config.stop.rounds=24",
    "--config.eval.sequences=8",
    "--config.faults=",
  )
  summary = json.loads((tmp_path / "summary.json").read_text())
  assert summary["status"] == "completed" and summary["tokens_merged"] > 0
  assert summary["eval"]["loss"] < summary["eval"]["initial_loss"]


@pytest.mark.soak
@pytest.mark.live
@pytest.mark.long
@pytest.mark.parametrize(
  "name, release", [(x, y) for x in LOOPS for y in frozen.list_releases(x)]
)
def test_a_joined_loop_trains(name, release, tmp_path):
  coordinator = f"--coordinator=127.0.0.1:{free_port()}"
  flags = {
    "jax_loop": ["--steps=100"],
    "flax_loop": ["--steps=100", "--width=32"],
    "nnx_loop": ["--steps=300"],
    "sharded_loop": [
      "--steps=300",
      coordinator,
      "--processes=1",
      "--process=0",
    ],
  }[name]
  module, run = frozen.find_module(release, name), tmp_path / "run"
  script = Script(tmp_path / "loop", module, f"--run={run}", *flags)
  try:
    output = script.succeed()
  finally:
    script.end()
  figure, least, most = LOOPS[name]
  assert least <= float(re.findall(rf"{figure} ([\d.]+)", output)[-1]) <= most
  assert json.loads((run / "summary.json").read_text())["tokens_merged"] > 0
