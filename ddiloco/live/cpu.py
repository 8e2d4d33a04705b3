"""Reads this process's CPU time, and how much of its machine it can get."""

import contextlib
import math
import os
import pathlib
import time
from collections.abc import Iterator

import psutil

from ddiloco.config import seconds_to_ns
from ddiloco.engine.interfaces import Host
from ddiloco.engine.syncer.merging import count_threads

# The files that hold a cgroup's quota and its period, in version 2 and 1.
_QUOTA_FILES = ("cpu.max",), ("cpu.cfs_quota_us", "cpu.cfs_period_us")
_BUSY = "user", "system", "irq", "softirq", "steal"


class ProcessCpu:
  """The `Cpu` of a live process."""

  read_process_ns = staticmethod(time.process_time_ns)
  read_thread_ns = staticmethod(time.thread_time_ns)

  def read_host(self) -> Host:
    """See `Cpu`."""
    times = {}
    with contextlib.suppress(OSError):  # A sandbox may hide them.
      times = dict(enumerate(psutil.cpu_times(percpu=True)))
    every = range(os.cpu_count() or 1)
    allowed = getattr(os, "sched_getaffinity", lambda _: every)(0)
    # A process of lower priority, such as the evaluator, gives way to this one.
    kinds = (*_BUSY, "nice") if os.nice(0) > 0 else _BUSY
    busy_s = sum(getattr(times.get(i), x, 0) for i in allowed for x in kinds)
    quota = min(list_quotas(), default=math.inf)
    return Host(len(allowed), quota, count_threads(), seconds_to_ns(busy_s))


def list_quotas(root: pathlib.Path = pathlib.Path("/")) -> Iterator[float]:
  """Yields the CPU quotas of this process's cgroups, in cores."""
  for folder in list_cgroups("cpu", root):
    for names in _QUOTA_FILES:
      with contextlib.suppress(OSError, ValueError):  # It has no limit.
        text = " ".join((folder / name).read_text() for name in names)
        quota, period = map(int, text.split())
        if quota > 0:
          yield quota / period


def list_cgroups(controller: str, root: pathlib.Path) -> Iterator[pathlib.Path]:
  """Yields the folders of this process's cgroup and of its parents."""
  with contextlib.suppress(OSError, ValueError):
    for line in (root / "proc/self/cgroup").read_text().splitlines():
      _, controllers, group = line.split(":", 2)
      if not controllers or controller in controllers.split(","):
        mount = root / "sys/fs/cgroup" / (controllers and controller)
        path = pathlib.Path(group.lstrip("/"))
        yield from (mount / x for x in (path, *path.parents))
