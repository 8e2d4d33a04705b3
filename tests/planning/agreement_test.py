"""The planner's predictions agree with the simulator within 20%."""

import dataclasses

import pytest

from ddiloco.planning import chips, forecast, plan
from ddiloco.planning.assumptions import Assumptions
from tests.sim import scenarios

pytestmark = pytest.mark.soak

SLICES = chips.parse_islands("2*v5p:4x4x4,2*v6e:8x8")
SHORT = {"num_fragments": 24, "interval_steps": 24, "overlap_steps": 3}
SMALL = {
  "model": {"preset": "dense_2b"},
  "sync": SHORT,
  "live": {"checkpoint_every_steps": 40},
}
CASES = {
  "the flagship": ({}, {"wan_gbps": 2.0}),
  "2 B on faster links": (SMALL, {"wan_gbps": 5.0, "latency_s": 0.03}),
  "a slow syncer": (SMALL, {"wan_gbps": 5.0, "syncer_cores": 3.0}),
}


@pytest.fixture(
  scope="module", params=[True, False], ids=["kept", "overwritten"]
)
def keeps(request):
  return request.param


@pytest.fixture(scope="module", params=CASES)
def compared(request, keeps):
  """The prediction, and what a simulation of the same setting measures."""
  groups, flags = CASES[request.param]
  # Simulated learners compile nothing.
  assumed = Assumptions(**{"syncer_latency_s": 0.01, "compile_s": 0.0, **flags})
  config = scenarios.flagship(**groups).with_keys("sync", keep_progress=keeps)
  model = plan.model_of(config)
  setting = plan.balance(config, SLICES, model, assumed, {}).as_configured()
  config = config.with_keys(
    "sim",
    step_s=setting.step_s,
    merge_s=setting.exchange.merge_s,
    delay_s=assumed.syncer_latency_s,
    distance_s=(assumed.latency_s - assumed.syncer_latency_s,),
    link_gbps=(assumed.wan_gbps,),
    syncer_gbps=assumed.syncer_gbps,
    request_gbps=assumed.request_gbps,
    checkpoint_gbps=assumed.checkpoint_gbps,
    page_s=0.0,
    start_s=0.0,
  )
  # The planner takes the mean age, which is 3.5 versions. A simulated merge's
  # time varies by half, so the mean of two take-overs would vary by a tenth.
  outcome = scenarios.play(config, ages=(1, 2, 3, 4, 5, 6))
  # The simulator measures a take-over from the claim on.
  claim_steps = forecast.Run(setting).claim_s() / setting.step_s
  measured = forecast.Prediction(
    rounds_per_step=outcome.steady.rounds_per_step,
    merged_share=outcome.steady.merged_share,
    start_copies=outcome.steady.start_copies,
    rejoin_copies=outcome.rejoined.rejoin_copies,
    takeover_steps=claim_steps + outcome.taken_over.takeover_mean_steps,
  )
  return forecast.make_forecast(setting).prediction, measured


@pytest.mark.parametrize(
  "name", [field.name for field in dataclasses.fields(forecast.Prediction)]
)
def test_the_prediction_is_within_a_fifth_of_the_simulation(compared, name):
  predicted, measured = (getattr(figures, name) for figures in compared)
  assert predicted == pytest.approx(measured, rel=0.2)
