r"""Measures this machine against targets; prints, asserts nothing.

  python -m experiments.perf.run [--output=perf.json] \
    [--only=speed,memory,arrays,growth]

The first two are of the simulator and take half a minute on one core, as do the
arrays; the last is of a live run: two minutes on two. What an exchange costs a
learner, and how long the phases of a round take, is in the report of every run;
`launch.chaos` tells how runs heal, `launch.swarm` how fast those with faults
are simulated.
"""

import contextlib
import itertools
import json
import pathlib
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from typing import NamedTuple

import jax
import numpy as np
from absl import app, flags

from ddiloco.algo import codecs, merge
from ddiloco.config import CodecConfig, from_dict
from ddiloco.live.memory import keep as keep_memory
from ddiloco.protocol import keys
from ddiloco.sim.compute import NullCompute
from ddiloco.sim.world import World

OUTPUT = flags.DEFINE_string("output", "", "Where the JSON goes.")
ONLY = flags.DEFINE_list("only", [], "What to measure; default: everything.")


class Target(NamedTuple):
  """What was measured, and what it should be at most, or at least."""

  name: str
  value: float
  unit: str
  limit: float
  at_least: bool = False

  def __str__(self) -> str:
    met = self.value == self.limit or (self.value > self.limit) == self.at_least
    return (
      f"{self.name:<40} {self.value:>9.4g} {self.unit:<8}  "
      f"target {self.limit}: {'met' if met else 'MISSED'}"
    )


# --- Simulated, protocol only -------------------------------------------------

_LEARNERS = 3
_ROUNDS = 300  # of a stretch that is timed
_STRETCHES = 7


def _stretches() -> Iterator[World]:
  """A calm run that does not end by itself, before and after each stretch."""
  config = from_dict(
    {
      "stop": {"rounds": 10**9},
      "learners": {"count": _LEARNERS},
      "sync": {"num_fragments": 6, "interval_steps": 6},
    }
  )
  world = World(config, NullCompute(config), seed=7)
  for name in (*world.syncers, *world.learners):
    world.start(name)
  for goal in itertools.count(_ROUNDS, _ROUNDS):
    world.run(lambda goal=goal: world.committed >= goal, events_max=10**9)
    yield world


def speed(folder: pathlib.Path) -> list[Target]:
  """Events per second of CPU time.

  An event is an entry of the world's heap that ran: an arrival at the store or
  back, a timer, the end of a step. A machine's transition comes with every
  fourth.
  """
  marks = [
    (world.heap.count, time.process_time())
    for world in itertools.islice(_stretches(), _STRETCHES + 1)
  ]
  events, seconds = np.diff(marks, axis=0).T
  rate = float(np.median(events / seconds))
  return [Target("simulator", rate, "events/s", 20_000, True)]


def memory(folder: pathlib.Path) -> list[Target]:
  """What the tapes of a round take."""
  exchange = next(_stretches()).exchange
  sizes = [len(exchange.peek(name)) for name in exchange.list(keys.TAPES)]
  name = f"tapes a round, {_LEARNERS} learners"
  return [Target(name, sum(sizes) / _ROUNDS, "bytes", 8192)]


# --- Arrays -------------------------------------------------------------------

_ANSWERS = 8
_SHAPE = 4096, 4096


def arrays(folder: pathlib.Path) -> list[Target]:
  """Millions of parameters a second: int4 answers of eight learners, RDA."""
  keep_memory()  # as the syncer does
  codec = codecs.make_codec("int4", CodecConfig(), error_feedback=True)
  shapes, size = (_SHAPE,), _SHAPE[0] * _SHAPE[1] / 1e6
  encode = jax.jit(codec.encode)
  x = (jax.random.normal(jax.random.key(0), _SHAPE),)
  payload, residual = encode(codec.init(shapes), x)
  payload = jax.tree.map(np.asarray, payload)
  merger = merge.Merger(codec, shapes, ["rda"])
  answer = merge.Answer(payload, codecs.norms(codec, shapes, payload))
  answers, weights = [answer] * _ANSWERS, [1 / _ANSWERS] * _ANSWERS
  jobs = {
    "merged, of 8 answers": (
      lambda: merger.merge(answers, weights),
      300,
    ),
    "checked": (lambda: codecs.norms(codec, shapes, payload), 2500),
    "encoded, with error feedback": (lambda: encode(residual, x), 350),
  }
  targets = []
  for name, (job, limit) in jobs.items():
    seconds = []
    for _ in range(_STRETCHES):
      begin_s = time.perf_counter()
      jax.block_until_ready(job())
      seconds.append(time.perf_counter() - begin_s)
    rate = size / float(np.median(seconds))
    targets.append(Target(name, rate, "M/s", limit, True))
  return targets


# --- A live run ---------------------------------------------------------------

_SETTLED, _LAST = 300, 900  # rounds between which growth is measured


def growth(workdir: pathlib.Path) -> list[Target]:
  """How much each process, and the exchange without its tapes, grow."""
  command = [
    *(sys.executable, "-m", "launch.local", f"--workdir={workdir}"),
    "--config=experiments/quickstart/config.py",
    "--config.stop.tokens=0",
    f"--config.stop.rounds={_LAST}",
    "--config.snapshot.every_rounds=100",
  ]
  run = subprocess.Popen(command, stdout=subprocess.DEVNULL)
  samples: dict[str, list[tuple[int, int]]] = {}
  while run.poll() is None:
    time.sleep(1.0)
    commits = (workdir / "exchange/commit").glob("*")
    t = max((int(p.name) for p in commits if p.name.isdigit()), default=0)
    if t >= _SETTLED:
      for who, size in _sizes(workdir).items():
        samples.setdefault(who, []).append((t, size))
  if run.returncode:
    sys.exit(f"the run has failed with exit code {run.returncode}")
  targets = []
  for who, points in sorted(samples.items()):
    if len(points) > 10:
      slope, _ = np.polyfit(*np.array(points, float).T, 1)
      name = f"{who} grows in 500 rounds"
      targets.append(Target(name, 500 * float(slope) / 1e6, "MB", 20))
  return targets


def _sizes(workdir: pathlib.Path) -> dict[str, int]:
  """Bytes of every process that is there, and of the exchange."""
  sizes, lines = {}, (workdir / "launch.jsonl").read_text().splitlines()
  for line in map(json.loads, lines):
    if line["what"] == "start":
      with contextlib.suppress(OSError, IndexError):  # it is gone
        status = pathlib.Path(f"/proc/{line['pid']}/status").read_text()
        sizes[line["who"]] = 1024 * int(status.split("VmRSS:")[1].split()[0])
  sizes["exchange"] = 0
  for path in (workdir / "exchange").glob("[!t]*/**/*"):
    with contextlib.suppress(OSError):  # it was swept meanwhile
      sizes["exchange"] += path.stat().st_size
  return sizes


def main(argv: list[str]) -> None:
  """Runs measurements, each with a folder; prints a line for every target."""
  del argv
  targets = []
  with tempfile.TemporaryDirectory() as folder:
    for measure in (speed, memory, arrays, growth):
      if not ONLY.value or measure.__name__ in ONLY.value:
        print(measure.__doc__.splitlines()[0], file=sys.stderr)
        targets += measure(pathlib.Path(folder, measure.__name__))
  print(*targets, sep="\n")
  if OUTPUT.value:
    text = json.dumps([item._asdict() for item in targets], indent=2)
    pathlib.Path(OUTPUT.value).write_text(text + "\n")


if __name__ == "__main__":
  app.run(main)
