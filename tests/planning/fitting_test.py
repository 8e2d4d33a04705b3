"""What a plan starts has been compiled, and fits.

A formula stands in for the compiler here; tests/gpus has the real one.
"""

import pytest

from ddiloco.config import from_dict
from ddiloco.planning import aot, chips, island, plan, planner, terminal
from ddiloco.planning.assumptions import Assumptions
from ddiloco.report.formats import GIB
from experiments.tpu import config as tpu
from tests.configs import override

pytestmark = pytest.mark.slow
CONFIG = override(
  tpu.get_config("first_run").to_dict(),
  {
    "learners": {"batch_size": (48,)},
    "model": {"layers": 1},
    "sync": {"interval_steps": 6, "num_fragments": 2, "overlap_steps": 1},
  },
)


@pytest.fixture
def make_plan(monkeypatch):
  """Plans for chips of 10 GiB; returns the plan and the config it starts."""

  def make(count_gib, others_fit=lambda config: True, islands="2*v6e:2x2"):
    calls = []

    def study(config, of, *, exchange, search):
      calls.append((config, of, exchange, search))
      (batch,), (parts,) = (
        config.learners.batch_size,
        config.learners.microbatches,
      )
      needed, what = count_gib(batch // of.devices // parts, parts), "the step"
      if exchange and not others_fit(config):
        needed, what = 11, "encode (update)"
      least = chips.Roofline(0, 0, 0, batch / of.devices, "compute")
      return island.Study(
        *(str(of), of.chips, (of.devices, 1, 1), 0, 0, batch, 0),
        aot.Memory(needed <= 10, 10 * GIB, 0, needed * GIB, what),
        island.Speed(0, 0, None, least, 0) if needed <= 10 else None,
        compiler="a formula",
      )

    monkeypatch.setattr(plan, "_SEEDS", [0])
    monkeypatch.setattr(island, "study", study)
    slices = chips.parse_islands(islands)
    made = planner.make_plan(
      CONFIG, slices, Assumptions(2, mfu=1e-6), compiling=True
    )
    assert all(calls.count(call) == 1 for call in calls)
    values = CONFIG.to_dict()
    for key, value in made.overrides.items():
      group, name = key.split(".")
      values[group][name] = value
    started = from_dict(values)
    for i, of in enumerate([] if made.refusal else slices):
      placed = island.on_slice(started, of, made.islands[i]["batch"], i)
      assert (placed, of, True, False) in calls
    return made, started.learners

  return make


@pytest.mark.soak
def test_compiled_times_decide_the_batches_that_are_checked(make_plan):
  made, learners = make_plan(lambda *_: 1, islands="v6e:2x2,tpu7x:2x2x1")
  assert (learners.devices, learners.batch_size) == ((4, 8), (32, 64))
  assert [x["step_s"] for x in made.islands] == [8, 8]
  assert learners.microbatches == (1,) and "UNCHECKED" not in made.checked


def test_microbatches_keep_the_batch(make_plan):
  made, learners = make_plan(lambda rows, parts: 7 + rows)
  assert (learners.batch_size, learners.microbatches) == ((48,), (4, 4))
  assert "no room for 48 sequences (19 GiB needed)" in terminal.text(made)


def test_the_batch_is_lowered_if_the_sum_of_gradients_has_no_room(make_plan):
  _, learners = make_plan(lambda rows, parts: 7 + rows + 3 * (parts > 1))
  assert (learners.batch_size, learners.microbatches) == ((12, 12), (1,))


def test_the_plan_is_refused_if_nothing_fits(make_plan):
  made, _ = make_plan(lambda rows, parts: 10 + rows)
  assert "no room for 4 sequences" in made.refusal and not made.checked
  made, _ = make_plan(lambda *_: 1, others_fit=lambda config: False)
  assert "no room for encode (update)" in made.refusal


@pytest.mark.soak
def test_the_config_is_kept_if_only_the_suggestions_do_not_fit(make_plan):
  made, _ = make_plan(lambda *_: 1, lambda config: config.sync == CONFIG.sync)
  assert not made.refusal and not made.overrides
  assert "which do not fit into memory" in made.warnings[0]
