"""What a process may use of its machine."""

import os

import pytest

from ddiloco.live import cpu


@pytest.mark.parametrize(
  "line, files",
  [
    (
      "0::/a/b",
      {"a/cpu.max": "150000 100000\n", "a/b/cpu.max": "max 100000\n"},
    ),
    (
      "3:cpu,cpuacct:/a",
      {
        "cpu/cpu.cfs_quota_us": "75000\n",
        "cpu/cpu.cfs_period_us": "50000\n",
        "cpu/a/cpu.cfs_quota_us": "-1\n",
        "cpu/a/cpu.cfs_period_us": "100000\n",
      },
    ),
  ],
)
def test_the_quota_of_a_parent_group_counts(tmp_path, line, files):
  assert not list(cpu.list_quotas(tmp_path))
  files = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
  for name, text in (files | {"proc/self/cgroup": f"{line}\n"}).items():
    (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
    (tmp_path / name).write_text(text)
  assert list(cpu.list_quotas(tmp_path)) == [1.5]


def test_only_the_cores_of_the_affinity_mask_count(monkeypatch):
  times = cpu.psutil.cpu_times(percpu=True)[0]
  idle = type(times)(*[0.0] * len(times))
  loads = [idle._replace(user=x, idle=9.0) for x in (1.0, 2.0, 4.0)]
  monkeypatch.setattr(cpu.psutil, "cpu_times", lambda percpu: loads)
  monkeypatch.setattr(os, "sched_getaffinity", lambda _: {0, 2}, raising=False)
  monkeypatch.setenv("PJRT_NPROC", "7")
  host = cpu.ProcessCpu().read_host()
  assert (host.cores, host.threads, host.busy_ns) == (2, 7, 5 * 10**9)
