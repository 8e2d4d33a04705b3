"""Each slice is requested with its own capacity, chips and variables."""

import pytest

from ddiloco._cloud import design, gcloud, placement
from ddiloco._cloud.deployment import Deployment
from ddiloco._cloud.preflight import quotas
from ddiloco.config import ConfigError
from ddiloco.planning import chips
from tests.cloud import standin

FLEX = {"provisioning-model": "flex-start", "max-run-duration": "168h"}
BOUND = {"provisioning-model": "reservation-bound", "reservation": "mine"}


def request(suffix, tpu_flags="", island="v6e-4", spot=False):
  """The command and flags, if gcloud has them, and the quotas of chips."""
  islands, url = chips.parse_islands(island), "gs://bucket/run"
  slices = design.slices(url, islands, f"us-east5-b{suffix}", spot=spot)
  deployment = Deployment(
    "", "mine", url, "", (), slices, "", tpu_flags=tuple(tpu_flags.split())
  )
  words = gcloud.create_command(deployment, slices[0], "script")
  command, _, flags = standin.parse(words)
  needs = quotas.count_needs(deployment, slices)
  return command, flags, [x.unit for x in needs if x.scope == "zone"]


@pytest.mark.parametrize(
  "suffix, own, added, quota",
  [
    (":flex", "", FLEX, ["spot v6e chips"]),
    (
      ":flex",
      "--max-run-duration=4h",
      FLEX | {"max-run-duration": "4h"},
      ["spot v6e chips"],
    ),
    (":reservation=mine", "", BOUND, []),
    (":reservation=a", "--reserved", {"reservation": "a", "reserved": ""}, []),
    (
      "",
      "--autocheckpoint-enabled",
      {"autocheckpoint-enabled": "", "spot": ""},
      ["spot v6e chips"],
    ),
  ],
)
def test_only_these_requests_need_the_alpha_track(suffix, own, added, quota):
  command, usual, _ = request("")
  found = request(suffix, own, spot=True)
  assert found == (f"alpha {command}", usual | added, quota)


@pytest.mark.parametrize("suffix", [":", ":flx", ":reservation=", ":spot:flex"])
def test_an_unknown_capacity_is_not_billed_on_demand(suffix):
  with pytest.raises(ConfigError, match="may end in :spot"):
    request(suffix)


def test_the_tpu_api_offers_v4_but_not_tpu7x():
  _, flags, quota = request("", island="v4:2x2x4")
  assert (flags["accelerator-type"], quota) == ("v4-32", ["v4 cores"])
  with pytest.raises(ConfigError, match="Use `ddiloco gke`"):
    request("", island="tpu7x-8")


def test_a_generations_variable_wins_on_its_islands():
  env = placement.parse_env(["v6e:A=own:1", "A=all", "v6e:B="])
  islands = chips.parse_islands("v5p-8,v6e-4")
  found = [placement.select_env(env, island) for island in islands]
  assert found == [{"A": "all"}, {"A": "own:1", "B": ""}]
  with pytest.raises(ConfigError, match="there are v4, v5e"):
    placement.parse_env(["v6:A=1"])
