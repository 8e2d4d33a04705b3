"""Checks an island's devices, and that its hosts have the same software."""

import json
import platform

import jax

from ddiloco._selftest.hosts import Hosts
from ddiloco._selftest.record import CheckResult, Machine
from ddiloco.config import Config, learner_value
from ddiloco.engine.compute import facts
from ddiloco.engine.version import code_version, library_version
from ddiloco.live._launcher import learner_devices

_DRIVERS = ("libtpu", "jax-cuda12-plugin", "jax-cuda13-plugin")


def describe() -> Machine:
  """Opens the devices, and describes them and the software."""
  versions = {"ddiloco": code_version(), "python": platform.python_version()}
  versions |= dict(facts()["libraries"])
  versions |= {name: library_version(name) for name in _DRIVERS}
  return Machine(
    platform=jax.default_backend(),
    device_kind=jax.devices()[0].device_kind,
    devices=jax.device_count(),
    hosts=jax.process_count(),
    versions={name: x for name, x in versions.items() if x != "absent"},
  )


def check_devices(
  machine: Machine, config: Config, learner: int, *, allow_cpu: bool
) -> CheckResult:
  """Whether the learner finds the accelerators that its config asks for."""
  text = learner_devices.describe()
  needed = learner_value(config.learners.devices, learner)
  if machine.platform == "cpu" and not allow_cpu:
    return CheckResult(
      "fail",
      f"JAX finds no accelerator, only {text}",
      "Install 'ddiloco[tpu]' or 'ddiloco[cuda]', unset JAX_PLATFORMS, and "
      "stop other processes that hold the devices. To test the CPU, add "
      "--allow_cpu.",
    )
  if machine.devices == needed:
    return CheckResult("ok", text)
  return CheckResult(
    "fail" if machine.devices < needed else "warn",
    f"{text}, but learner {learner} is configured for {needed}",
    f"Set learners.devices to {machine.devices}. If the island has further "
    "hosts, run this command on all of them with --process=auto.",
  )


def check_versions(
  machine: Machine, config: Config, hosts: Hosts
) -> CheckResult:
  """Whether all hosts have the same software and config."""
  own = machine.versions | {"the config": config.digest}
  first, *others = map(json.loads, hosts.gather(json.dumps(own)))
  for process, other in enumerate(others, 1):
    names = [x for x in first | other if first.get(x) != other.get(x)]
    if names:
      return CheckResult(
        "fail",
        f"processes 0 and {process} differ in {', '.join(names)}",
        "Install the same versions on all hosts, and give them the same flags.",
      )
  shown = ("ddiloco", "python", "jax", "jaxlib", *_DRIVERS)
  return CheckResult(
    "ok", ", ".join(f"{x} {own[x]}" for x in shown if x in own)
  )
