"""A joined run that has diverged or is damaged has a way back, which works."""

import shlex

import numpy as np
import pytest
import safetensors.numpy

import ddiloco
from ddiloco.live.run import exchanges, restore
from ddiloco.live.run import workdir as workdir_lib
from tests.launch.commands import done, launch
from tests.live.processes import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]
TRUTH = np.random.default_rng(0).normal(size=(8, 24)).astype("f")


def train(run, rate):
  settings = {
    "sync": {
      "num_fragments": 2,
      "interval_steps": 4,
      "warmup_steps": 0,
      "wait": "exact",
    },
    "live": {"start_deadline_s": DEADLINE_S},
  }
  start = {"w": np.zeros_like(TRUTH)}
  with ddiloco.join(run, start, learner=0, **settings) as island:
    w = island.params["w"]
    for _ in range(40):
      w = island.step({"w": w - rate * (w + 0.01 - TRUTH)}, tokens=1)["w"]


def measure_error(run):
  return np.mean((ddiloco.load_params(run)["w"] - TRUTH) ** 2)


def test_the_model_from_before_the_second_join_is_restored(tmp_path):
  run, back = tmp_path / "run", tmp_path / "back"
  train(run, rate=0.3)
  assert measure_error(run) < 0.001
  train(run, rate=-0.5)
  assert measure_error(run) > 1
  store = exchanges.open_exchange(workdir_lib.exchange_url(run, ""))
  (point,) = (x for x in restore.listing(store) if x.before_resume)
  flags = f"--round={point.commit.round}", f"--into={back}"
  said = done("restore", f"--workdir={run}", *flags).out
  assert "before a resume" in said
  assert measure_error(back) < 0.001


def damage_newest_commit(exchange):
  """Leaves it without its copy, as a kill between the two writes does."""
  commit = max((exchange / "commit").glob("?" * 9))
  data = bytearray(commit.read_bytes())
  data[len(data) // 2] ^= 16
  commit.write_bytes(data)
  (exchange / "copy" / commit.name).unlink()


def run_named_command(message):
  command = shlex.split(message[message.index("ddiloco restore") :])
  return done(*command[1:]).out


def test_a_damaged_commit_names_a_command_that_restores_the_run(tmp_path):
  run, whole = tmp_path / "a run", tmp_path / "a run-whole"
  train(run, rate=0.03)
  error = measure_error(run)
  damage_newest_commit(run / "exchange")
  messages = []
  for use in (lambda: train(run, 0.03)), (lambda: ddiloco.load_params(run)):
    with pytest.raises(ddiloco.DamagedCommit, match="checksum") as caught:
      use()
    messages.append(str(caught.value))
  assert messages[0] == messages[1]
  named = messages[0].replace("NEW_WORKDIR", shlex.quote(f"{tmp_path}/new"))
  said = run_named_command(named.replace("WORKDIR", shlex.quote(str(run))))
  assert f"let your scripts join '{tmp_path}/new'" in said
  assert measure_error(tmp_path / "new") == pytest.approx(error, rel=0.5)

  failed = launch("export", f"--workdir={run}/", f"--output={tmp_path}/none")
  assert failed.code == 5 and failed.err.count("ddiloco restore") == 1
  run_named_command(failed.err)
  done("export", f"--workdir={whole}", f"--output={tmp_path}/export")
  exported = safetensors.numpy.load_file(tmp_path / "export/params.safetensors")
  np.testing.assert_array_equal(exported["w"], ddiloco.load_params(whole)["w"])
  train(whole, rate=0.03)
  assert measure_error(whole) < error / 2


def test_a_restore_into_another_exchange_names_the_place_to_join(tmp_path):
  train(tmp_path / "run", rate=0.3)
  flags = f"--into={tmp_path}/new", f"--into_exchange={tmp_path}/shared"
  said = done("restore", f"--workdir={tmp_path}/run", "--newest", *flags).out
  place, start = said.split("'")[-2], {"w": np.zeros_like(TRUTH)}
  with ddiloco.join(place, start, workdir=tmp_path / "loop", syncer=False) as x:
    assert np.mean((x.params["w"] - TRUTH) ** 2) < 0.001
