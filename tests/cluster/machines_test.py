"""What a machine gets of a shared run, and when it may not take part."""

import pytest
from msgspec.structs import replace

from ddiloco.cluster import machines, supervisor
from ddiloco.config import ConfigError, from_dict
from ddiloco.live import accelerators
from ddiloco.live.accelerators import GPU, TPU, Found
from ddiloco.live.children import Journal
from ddiloco.live.run import resolving
from tests.report.liveness_test import MEMBER, Beating


def make_config(count=4, **groups):
  return from_dict(
    {"learners": {"count": count}, "stop": {"rounds": 10}} | groups
  )


@pytest.mark.parametrize(
  "text, words",
  [
    ("", "name the IDs"),
    ("0-1", "name the IDs"),
    ("-1", "name the IDs"),
    ("1,1", "twice"),
    ("0,4", "--config.learners.count=5"),
  ],
)
def test_bad_ids_are_refused(text, words):
  with pytest.raises(ConfigError, match=words):
    machines.parse_learners(text, make_config())


def test_a_machine_has_its_learners_and_a_standby_for_each_shard(tmp_path):
  config = make_config(syncer={"shards": 2})
  learners = machines.parse_learners("3, 1", config)
  roles = supervisor.roles(config, tmp_path, (), learners=learners)
  assert [role.arguments[2] for role in roles] == [
    *("--standby", "--standby", "--learner=1", "--learner=3", "--follow")
  ]
  assert machines.describe(config, learners) == (
    "this machine runs learners 1, 3, and leaves learners 0, 2 to other "
    "machines"
  )


def test_only_its_own_learners_share_a_machines_cores(tmp_path, monkeypatch):
  monkeypatch.setattr(resolving, "cores", lambda: 24)
  config = resolving.resolve_config(
    tmp_path, make_config(), started=False, learners=2
  )
  settled = resolving.settle_config(tmp_path, config, started=False)
  assert settled.learners.threads == 12


def share_out(monkeypatch, tmp_path, config, found, learners=()):
  monkeypatch.setattr(accelerators, "find", lambda: found)
  roles = supervisor.roles(config, tmp_path, (), learners=learners)
  return roles, accelerators.share_out(config, roles)


def test_only_its_own_learners_share_a_machines_gpus(tmp_path, monkeypatch):
  config = make_config().with_keys("learners", devices=(8, 8, 1, 3))
  found = Found(GPU, (0, 1, 2, 3))
  roles, text = share_out(monkeypatch, tmp_path, config, found, (2, 3))
  visible = [x.environment.get("CUDA_VISIBLE_DEVICES") for x in roles]
  assert visible == [None, "0", "1,2,3", None]
  assert text == "4 GPU(s): learner 2 has 0; learner 3 has 1, 2, 3"


@pytest.mark.parametrize(
  "kind, total, count, learners, idle, devices",
  [
    (GPU, 8, 2, (), 6, "(4,)"),
    (GPU, 8, 2, (1,), 7, "(8,)"),
    (GPU, 8, 3, (), 5, "(4,2,2)"),
    (GPU, 8, 4, (1, 2, 3), 5, "(1,4,2,2)"),
    (GPU, 6, 2, (), 4, "(3,)"),
    (GPU, 7, 2, (), 5, "(4,3)"),
    (TPU, 4, 3, (), 1, "(2,1,1)"),
  ],
)
def test_idle_accelerators_are_named_with_the_flag_that_uses_them(
  tmp_path, monkeypatch, kind, total, count, learners, idle, devices
):
  config, found = make_config(count), Found(kind, tuple(range(total)))
  _, text = share_out(monkeypatch, tmp_path, config, found, learners)
  assert text.splitlines()[1] == (
    f"warning: {idle} of {total} {kind}s stay idle. To use them all, add "
    f"--config.learners.devices='{devices}'"
  )
  sizes = tuple(int(x) for x in devices.strip("(,)").split(","))
  config = config.with_keys("learners", devices=sizes)
  _, text = share_out(monkeypatch, tmp_path, config, found, learners)
  assert "idle" not in text


def test_only_a_heartbeat_proves_that_a_learner_is_taken(tmp_path):
  config = make_config().with_keys("live", dead_after_s=0.1)
  alive, dead = Beating(MEMBER), Beating(MEMBER, step=0)
  alive.url = "s3://bucket/run"
  machines.check_learners(dead, config, tmp_path, (0,))
  machines.check_learners(alive, config, tmp_path, (1,))
  # A process of this workdir has had the same ID, but on this machine.
  Journal(tmp_path).write("start", who="learner 0", pid=MEMBER.pid)
  config = config.with_keys("live", dead_after_s=30.0)
  with pytest.raises(ConfigError, match="learner 0 .* process 7 on elsewhere"):
    machines.check_learners(alive, config, tmp_path, (0, 1))
  machines.check_learners(
    Beating(replace(MEMBER, left=True)), config, tmp_path, (0,)
  )
