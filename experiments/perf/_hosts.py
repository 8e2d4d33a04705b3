"""Starts the loops of `_host_loop`, and reads what they have used (Linux)."""

import contextlib
import math
import os
import pathlib
import re
import signal
import subprocess
import sys
import time
from collections.abc import Sequence

import msgspec

from experiments.perf import _torchft

INTERVAL = 24  # H, as `ddiloco.join` has it
_PHASE_MAX_S = 1800


class Model(msgspec.Struct, frozen=True):
  """A decoder like Llama with a tied head, or with `rank` its LoRA adapters."""

  layers: int
  width: int
  hidden: int
  kv_width: int
  vocabulary: int
  rank: int = 0

  def list_shapes(self) -> dict[str, tuple[int, ...]]:
    """Returns the shape of each trainable tensor, by its path."""
    width = self.width
    linear = dict.fromkeys(("q_proj", "o_proj"), (width, width))
    linear |= dict.fromkeys(("k_proj", "v_proj"), (self.kv_width, width))
    linear |= dict.fromkeys(("gate_proj", "up_proj"), (self.hidden, width))
    linear["down_proj"] = width, self.hidden
    layer: dict[str, tuple[int, ...]] = {}
    shapes: dict[str, tuple[int, ...]] = {}
    if self.rank:
      for name, (rows, columns) in linear.items():
        layer[f"{name}/lora_A"] = self.rank, columns
        layer[f"{name}/lora_B"] = rows, self.rank
    else:
      layer = {**linear, "input_norm": (width,), "attention_norm": (width,)}
      shapes = {"embed_tokens": (self.vocabulary, width), "norm": (width,)}
    for i in range(self.layers):
      shapes |= {f"layers/{i}/{name}": x for name, x in layer.items()}
    return shapes

  def count_params(self) -> int:
    """Returns the number of trainable values."""
    return sum(map(math.prod, self.list_shapes().values()))


class Job(msgspec.Struct, frozen=True):
  """What one host's loop is to do."""

  system: str
  model: Model
  folder: str  # for its output, and for meeting the other hosts
  place: str  # the run's directory, or the address of torchft's lighthouse
  step_s: float
  warm_round: int
  last_round: int
  learner: int = 0
  hosts: int = 1
  steady_round: int = 0  # for a mark between those two, after the warm-up of H
  checkout: str = ""  # of the ddiloco to use, instead of this one
  has_moments: bool = False  # whether it passes `opt_state`, as with Adam
  warms_up: bool = True  # whether H does


class Usage(msgspec.Struct, frozen=True):
  """A process's counters, which include its children that have ended."""

  cpu_s: float
  resident_bytes: int
  peak_bytes: int  # since the previous reading
  written_bytes: int
  read_bytes: int


class Mark(msgspec.Struct, frozen=True):
  """A host's totals at the end of a phase."""

  phase: str
  round: int
  steps: int
  wall_s: float
  cpu_s: float  # of all its processes, without the steps
  pause_s: float
  pause_cpu_s: float  # of all threads of the learner
  usage: list[Usage]  # of the learner, and then of its syncer


def read_usage(pid: int) -> Usage:
  """Reads a process's counters, and resets its peak."""
  folder = pathlib.Path(f"/proc/{pid}")
  text = (folder / "status").read_text() + (folder / "io").read_text()
  fields = {k: int(x) for k, x in re.findall(r"(\w+):\s+(\d+)", text)}
  ticks = (folder / "stat").read_text().rpartition(")")[2].split()[11:15]
  (folder / "clear_refs").write_text("5")
  return Usage(
    cpu_s=sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK"),
    resident_bytes=1024 * fields["VmRSS"],
    peak_bytes=1024 * fields["VmHWM"],
    written_bytes=fields["wchar"],
    read_bytes=fields["rchar"],
  )


class Host:
  """A loop's process and its syncer, with a compilation cache of their own."""

  def __init__(self, job: Job) -> None:
    folder = pathlib.Path(job.folder) / f"host-{job.learner}"
    folder.mkdir(parents=True, exist_ok=True)
    self._output = folder / "marks.jsonl"
    module, argument = "experiments.perf._host_loop", msgspec.json.encode(job)
    variables = {"XDG_CACHE_HOME": str(folder)}
    if job.checkout:  # for the syncer's process
      variables["PYTHONPATH"] = job.checkout
    python = _torchft.PYTHON if job.system == "torchft" else sys.executable
    with self._output.open("w") as output:
      self.process = subprocess.Popen(
        [python, "-m", module, argument.decode()],
        stdout=output,
        env=os.environ | variables,
        process_group=0,
      )

  def read_marks(self) -> dict[str, Mark]:
    """Returns the marks so far, by their phases."""
    lines = self._output.read_text().split("\n")[:-1]
    marks = [msgspec.json.decode(x, type=Mark) for x in lines if x[:1] == "{"]
    return {mark.phase: mark for mark in marks}

  def close(self) -> None:
    """Kills the loop and its syncer."""
    with contextlib.suppress(ProcessLookupError):
      os.killpg(self.process.pid, signal.SIGKILL)
    self.process.wait()


def await_phase(hosts: Sequence[Host], phase: str) -> list[dict[str, Mark]]:
  """Returns each host's marks, once all of them have ended this phase."""
  end_s = time.monotonic() + _PHASE_MAX_S
  while True:
    has_failed = any(host.process.poll() for host in hosts)
    marks = [host.read_marks() for host in hosts]
    if all(phase in x for x in marks):
      return marks
    if has_failed or time.monotonic() > end_s:
      sys.exit(f"error: a loop did not reach the mark {phase!r}; see above")
    time.sleep(0.5)


def measure_learner_peak(marks: dict[str, Mark], *phases: str) -> int:
  """Returns the most memory that joining has added to the loop's process."""
  peak = max(marks[phase].usage[0].peak_bytes for phase in phases)
  return peak - marks["before"].usage[0].resident_bytes


def measure_syncer_peak(marks: dict[str, Mark]) -> int:
  """Returns the most memory that the host's syncer has used; 0 without one."""
  peaks = (x.peak_bytes for mark in marks.values() for x in mark.usage[1:])
  return max(peaks, default=0)
