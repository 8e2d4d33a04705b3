"""A difference between replicas is merged once at most, and then it is gone."""

import numpy as np
import pytest

from tests.live.hosts import island_replicas as replicas
from tests.live.island_test import printed_by


def assert_healed(found, kind, codec, device):
  expected = np.zeros((2, 256))
  expected[:, 0] = replicas.ERROR * (device == 0)
  if codec == "f32":
    np.testing.assert_allclose(found["errors"], expected, rtol=0, atol=1e-6)
    assert found["distances"] == [0] * replicas.MERGES, kind
  else:  # What it leaves out stays in the parameters, for the next update.
    np.testing.assert_allclose(found["errors"], expected, rtol=0, atol=0.02)
    first, *_, last = found["distances"]
    assert first < replicas.ERROR / 7 and last < 0.02


@pytest.mark.slow
@pytest.mark.parametrize("kind, codec, device", replicas.list_cases())
@pytest.mark.ci_cases("program-f32-1", "bf16 loop-f32-1", "program-int4-1")
def test_the_devices_of_one_process_agree_again(kind, codec, device):
  assert_healed(replicas.measure(kind, codec, device), kind, codec, device)


@pytest.mark.live
@pytest.mark.slow
def test_two_hosts_agree_again():
  for host in printed_by(2, 4, "hosts.island_replicas"):
    for found, case in zip(host, replicas.list_cases(), strict=True):
      assert_healed(found, *case)
