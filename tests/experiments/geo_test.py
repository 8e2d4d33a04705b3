"""The network hosts of the study geo, and their links."""

import socket
import subprocess
import sys

import pytest

from experiments.flagship import geo

SEND = "import socket; socket.create_connection({}).sendall(bytes(200_000))"


def test_a_copy_of_the_model_takes_as_many_steps_as_the_real_one():
  _, mbps = geo.slow_mbps(3_000_000, step_s=0.2)
  assert 3e6 / (mbps * 1e6) / 0.2 == pytest.approx(12e9 / 2e9 / 0.84)


@pytest.mark.soak  # it changes this machine's network for a moment
@pytest.mark.skipif(not geo.can_make_hosts(), reason="needs root and iproute2")
def test_a_sites_bytes_pass_its_limited_link_and_no_host_is_left():
  def output(*command):
    return subprocess.check_output(command, text=True)

  site = "ip", "netns", "exec", "ddiloco-site2"
  with geo.sites(), socket.create_server(("10.77.0.254", 0)) as server:
    geo.limit(8)
    send = SEND.format(server.getsockname())
    with subprocess.Popen([*site, sys.executable, "-c", send]):
      server.settimeout(60)
      link, (address, _) = server.accept()
      with link, link.makefile("rb") as stream:
        assert (address, len(stream.read())) == ("10.77.0.3", 200_000)
    counts = output(*site, "tc", "-s", "qdisc", "show", "dev", "eth0")
    assert "rate 8Mbit" in counts and "overlimits 0 " not in counts
  assert "ddiloco" not in output("ip", "netns") + output("ip", "link")
