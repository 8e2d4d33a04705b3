"""Joined runs of release 0.10.0, whose final model is not their last merge.

That release stored the mean of two loops' last weights in one layout, and the
last weights of a lone loop in another.
"""

import hashlib
import json
from typing import NamedTuple

import numpy as np
import pytest
import safetensors.numpy

import ddiloco
from ddiloco.checks.replay import history
from ddiloco.config.types import WIRE_FORMAT
from tests.formats import runs, with_final
from tests.launch.commands import done
from tests.live import processes

ROUNDS = 80
HELDOUT = with_final.draw_batch(np.random.default_rng(9), 512)


class Expected(NamedTuple):
  """What release 0.10.0 said of a run. The digests are those of `digest`."""

  variant: str
  learners: int
  tokens: int
  loss: float
  final_model: str
  last_merge: str
  sha256: str  # of the archive


TWO_LOOPS = Expected(
  "_final",
  2,
  1272,
  0.10781063,
  "55a737cfd903428bde7f916572f59bd5210518d628625c7a02cad3112425ee4f",
  "6e82b1b45c8bca3bf2c3375e5cbf6b736acea2debc22ea0ff3dfa8f563a0c46d",
  "e29088da3db3a5913810e75a8e4cc977936310f15b132b179279575bd7109ad2",
)
ONE_LOOP = Expected(
  "_lone",
  1,
  648,
  0.10931923,
  "e3acc96a7619ef3078ba81b0f3b40a171afea56fd28148171a1816aa2c2b4ec7",
  "694c806c477e9d23d51f892ecd23912bafc174f61df39f8e69cc21a19167d7b1",
  "95407c1281afcd6e63705728bc6ffb3846229a634a90da50109c01f8c4d1f006",
)


@pytest.fixture(params=[TWO_LOOPS, ONE_LOOP], ids=["two_loops", "one_loop"])
def expected(request):
  return request.param


@pytest.fixture
def run(expected, tmp_path):
  return runs.unpack(17, tmp_path, variant=expected.variant)


def digest(params):
  trained = (np.asarray(params[name]) for name in ("bias", "first", "second"))
  return hashlib.sha256(b"".join(x.tobytes() for x in trained)).hexdigest()


def load(run):
  return ddiloco.load_params(run.workdir, like=with_final.make_params())


def measure_loss(params):
  return float(with_final.compute_loss(params, HELDOUT))


def assert_keeps_range_and_mask(params):
  assert abs(params["first"]).max() == with_final.BOUND
  assert np.array_equal(params["second"] != 0, with_final.MASK)


def test_the_stored_file_never_changes(expected):
  data = (runs.FOLDER / f"format17{expected.variant}.tar.gz").read_bytes()
  assert hashlib.sha256(data).hexdigest() == expected.sha256


def test_load_params_gives_the_final_model(run, expected):
  before = run.objects()
  params = load(run)
  assert digest(params) == expected.final_model != expected.last_merge
  assert_keeps_range_and_mask(params)
  assert measure_loss(params) == pytest.approx(expected.loss, rel=1e-5)
  assert run.objects() == before


@pytest.mark.live
@pytest.mark.slow
@pytest.mark.parametrize("rounds", [ROUNDS, ROUNDS + 20])
def test_a_later_join_gives_the_final_model(run, expected, rounds):
  with with_final.join(run.workdir, 0, expected.learners, rounds) as island:
    assert bool(island.over) == (rounds == ROUNDS)
    assert (island.round, island.tokens) == (ROUNDS, expected.tokens)
    assert digest(island.params) == expected.final_model
  assert digest(island.params) == expected.final_model
  assert digest(load(run)) == expected.final_model


@pytest.mark.live
@pytest.mark.slow
def test_it_is_reported_exported_and_restored(run, expected, tmp_path):
  before = run.objects()
  assert f"Completed: {ROUNDS} rounds" in done("report", *run.flags).out
  summary = json.loads((run.workdir / "summary.json").read_text())
  assert summary["tokens_merged"] == expected.tokens

  done("export", *run.flags, f"--output={tmp_path / 'export'}")
  exported = safetensors.numpy.load_file(tmp_path / "export/params.safetensors")
  assert digest(exported) == expected.final_model

  for name, which in ("a", "--newest"), ("b", "--round=64"):
    into = runs.Stored(tmp_path / name, str(tmp_path / name / "exchange"))
    done("restore", *run.flags, which, f"--into={into.workdir}")
    params = ddiloco.load_params(into.workdir)  # with the frozen leaf
    assert (digest(params) == expected.last_merge) == (which == "--newest")
    assert measure_loss(params) == pytest.approx(expected.loss, rel=0.2)
  assert run.objects() == before


@pytest.mark.live
@pytest.mark.soak
def test_its_script_resumes_it(run, expected, tmp_path):
  script, count, last = with_final.__name__, expected.learners, ROUNDS + 80
  with processes.commands_in(tmp_path) as commands:
    loops = [
      commands.start(script, run.workdir, m, count, last, workdir=run.workdir)
      for m in range(count)
    ]
    for loop in loops:
      assert loop.finish() == 0, loop.explain()
  past = history.load(run.open())
  assert past.newest.tokens > expected.tokens
  assert {life.header.format for life in past.lives} == {17, WIRE_FORMAT}
  params = load(run)
  assert_keeps_range_and_mask(params)
  assert measure_loss(params) < expected.loss
