"""A run that two joined loops of release 0.7.0 wrote with the adaptive step."""

import hashlib
import json

import numpy as np
import pytest

import ddiloco
from ddiloco.replay import history
from ddiloco.types import WIRE_FORMAT
from tests.formats import joined, joined_merges, runs
from tests.launch.commands import done
from tests.live import processes
from tests.sim import runs as sim_runs

SHA256 = {
  "tar.gz": "602a821294c5d44685334314f12c6e4a972532ab868f4c6d9c710b8a80b51f74",
  "npy": "2168b78ae908d4e0e8f46aa21f6205030d9c9a2237681d88edb91518b6bde457",
}
ROUNDS, COMMITS, MERGES = 120, 60, 30  # The merges are those of a fragment.
LOSS = 0.2034677  # as release 0.7.0 measured it


@pytest.fixture
def run(tmp_path):
  return runs.unpack(14, tmp_path, variant="_joined")


def measure_loss(run):
  heldout = joined.draw_batch(np.random.default_rng(9), 512)
  return float(joined.compute_loss(ddiloco.load_params(run.workdir), heldout))


def read_adaptation(run):
  """Returns a fragment's count of merges, and the trust in its two tensors."""
  _, _, outer = joined_merges.read_state(run)
  merges, _, *trust = np.frombuffer(outer, "<i4,<f4,<f4,<f4", 1)[0]
  return merges, trust


def assert_steps_of_the_release(run, log, state):
  """The tolerance is for the rounding of other processors."""
  recorded = np.load(runs.FOLDER / "format14_joined.npy")
  steps = joined_merges.compute_steps(run, log, state)
  np.testing.assert_allclose(steps, recorded, rtol=0, atol=1e-6)


@pytest.mark.parametrize("suffix", SHA256)
def test_the_stored_files_never_change(suffix):
  data = (runs.FOLDER / f"format14_joined.{suffix}").read_bytes()
  assert hashlib.sha256(data).hexdigest() == SHA256[suffix]


def test_the_run_opens_and_passes_the_history_checks(run):
  told = sim_runs.replay(run.open(), decisions_only=True)
  assert told["first_mismatch"] is None
  assert told["matched"] == told["commits"] == COMMITS
  (note,) = told["notes"]
  assert "format 14 (ddiloco 0.7.0)" in note and "history checks" in note
  assert measure_loss(run) == pytest.approx(LOSS, rel=1e-5)


@pytest.mark.slow
def test_its_merges_are_recomputed_with_the_formulas_of_its_release(run):
  assert read_adaptation(run) == (MERGES, [1, 1]), "momentum must be active"
  (log,) = joined_merges.find_syncer_logs(run)
  assert_steps_of_the_release(run, log, joined_merges.read_state(run))


@pytest.mark.live
@pytest.mark.soak
def test_its_script_resumes_it_with_the_formulas_of_its_release(run, tmp_path):
  assert "Completed" in done("report", *run.flags).out
  summary = json.loads((run.workdir / "summary.json").read_text())
  assert summary["tokens_merged"] == 1976  # as release 0.7.0 reported

  state, last = joined_merges.read_state(run), ROUNDS + 24
  with processes.commands_in(tmp_path) as commands:
    loops = [
      commands.start(joined.__name__, run.workdir, m, last, workdir=run.workdir)
      for m in range(2)
    ]
    for loop in loops:
      assert loop.finish() == 0, loop.explain()
  assert history.load(run.open()).newest.round == last
  assert read_adaptation(run)[0] > MERGES
  assert measure_loss(run) < LOSS
  told = sim_runs.replay(run.open(), decisions_only=True)
  assert told["matched"] == told["commits"] > COMMITS

  old, new = joined_merges.find_syncer_logs(run)
  assert (old.header.format, new.header.format) == (14, WIRE_FORMAT)
  assert_steps_of_the_release(run, new, state)
