"""Studies: grids of simulated runs, paired by seed, and what they claim.

A study is data: `experiments/studies/NAME.py` says what varies and what should
come of it, `ddiloco study NAME` does the rest. Each run is one
of `ddiloco simulate`, whose command begins its log. A study can be interrupted
and taken up again: a finished run stands in `runs/<name>/summary.json` and is
not repeated, one that was cut short is. Two runs of a seed differ in what the
study varies alone: data order, initial parameters and the virtual schedule come
from the seed.
"""

import concurrent.futures
import contextlib
import functools
import hashlib
import itertools
import json
import math
import multiprocessing
import os
import pathlib
import shlex
import shutil
import signal
import subprocess
import sys
import time
import traceback
import types
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from absl import flags

from ddiloco import _config_flag, _shipped, configs
from ddiloco.config import Config, from_dict
from ddiloco.config.schema import flatten
from ddiloco.live import children
from ddiloco.lm import weights
from ddiloco.types import Exit

GLOBAL_BATCH = 32  # sequences, of all learners together
# The published studies were measured with a data shard for each learner, and
# without the closing rounds.
_AS_PUBLISHED = {"data.order": "shards", "stop.merge_all": False}
Labels = Mapping[str, str]  # by axis, of some runs


class Claim(NamedTuple):
  """What should come of some runs, compared with others or with a bound.

  On an axis that is not named, whatever has the lowest value counts: a claim
  about two rules compares each at its own best rate.
  """

  text: str
  of: Labels
  over: Labels | None = None  # the value is then in % above theirs, by seed
  below: float = math.inf
  above: float = -math.inf
  what: str = "loss"  # of what is kept of a run

  def about(self, what: str, name: str) -> "Claim":
    """The same claim about another value than the loss, called `name`."""
    return self._replace(what=what, text=self.text.replace("loss", name, 1))


def loss_over(
  axis: str,
  value: Any,
  other: Any,
  among: Labels = types.MappingProxyType({}),
  **bound: float,
) -> Claim:
  """What the loss with one value of an axis is in % above that with another.

  `among` are the labels that both have; `bound` is `below` or `above`.
  """
  where = "".join(f"{_named(*label)}: " for label in among.items())
  return Claim(
    f"{where}loss with {_named(axis, value)} over that with {other}",
    {**among, axis: str(value)},
    over={**among, axis: str(other)},
    **bound,
  )


def _named(axis: str, value: Any) -> str:
  """A number needs the name of its axis, other labels speak for themselves."""
  return f"{axis} = {value}" if str(value)[0].isdigit() else str(value)


class Study(NamedTuple):
  """What a study varies, and what should come of it.

  The values of an axis are those of the config key it is named after, or each
  has a name and gives several keys. Beside keys there are `variant`, what
  follows the colon of the config file's name; `more_tokens`, a share of the
  budget; and flags of `ddiloco simulate` (`--compute`). With `then`, a run's
  last parameters start a second run of these keys, and that one is measured.
  """

  paper: str  # the items of it that are studied
  grid: Mapping[str, Sequence[Any] | Mapping[str, Mapping[str, Any]]]
  claims: Sequence[Claim]
  baseline: Labels = {}  # the runs that others are compared with
  keys: Mapping[str, Any] = {}  # of all runs
  config: str = "experiments/parity/config.py"
  tokens: Sequence[int] = (1_000_000,)  # budgets, each with its own schedule
  seeds: int = 3
  tuned: str = ""  # an axis of ascending values: see `sweep` and `best`
  then: Mapping[str, Any] = {}
  timeline_s: Sequence[float] = ()  # from when to when the page draws steps
  live: str = ""  # a module whose `measure(folder)` times real processes
  commit: str = ""  # where it can be run, if what it tries was deleted since


class Run(NamedTuple):
  """One simulated run: where it stands in the grid, and how it is told to."""

  labels: Labels
  seed: int
  arguments: tuple[str, ...]  # of ddiloco simulate, workdir and seed apart
  then: tuple[str, ...] = ()  # those of the run that goes on from it

  @property
  def name(self) -> str:
    """The folder it is kept in."""
    point = "-".join(self.labels.values()).replace(" ", "_").replace("/", "_")
    return f"{point}.{self.seed}"

  @property
  def told(self) -> str:
    """A hash of all that is not as by default: runs of one are the same.

    As long as code and defaults are: results also keep their `code_version`.
    """
    return _hashed(self.arguments, self.then)


@functools.cache
def _hashed(*stages: tuple[str, ...]) -> str:
  defaults, changes = flatten(Config().to_dict()) | _AS_PUBLISHED, []
  for arguments in filter(None, stages):
    keys = flatten(config_of(arguments).to_dict())
    changes += sorted(x for x in keys.items() if x[1] != defaults.get(x[0]))
    changes += _other_flags(arguments)
  return hashlib.sha256(json.dumps(changes).encode()).hexdigest()[:12]


def config_of(arguments: Sequence[str]) -> Config:
  """The config that a command reads from these flags; `ConfigError`."""
  argv, values = ["command", *arguments], flags.FlagValues()
  _config_flag.define("The run's configuration.", values, argv)
  values(argv, known_only=True)
  return from_dict(values.config.to_dict())


def _other_flags(arguments: Sequence[str]) -> list[str]:
  return [flag for flag in arguments if not flag.startswith("--config")]


# --- What runs are told -------------------------------------------------------


def runs(study: Study, tokens: Sequence[int], seeds: int) -> list[Run]:
  """Every run of a study, all of a seed before the next.

  `tokens` are budgets, an axis of their own if there are several.
  """
  axes: dict[str, Any] = {
    axis: values
    if isinstance(values, Mapping)
    else {str(value): {axis: value} for value in values}
    for axis, values in study.grid.items()
  }
  always = dict(study.keys)
  if len(tokens) > 1:
    axes["tokens"] = {str(budget): {"tokens": budget} for budget in tokens}
  else:
    always["tokens"] = tokens[0]
  planned = []
  second = study.then and _AS_PUBLISHED | dict(study.then)
  then = _told(study.config, second) if second else ()
  for seed, *point in itertools.product(range(seeds), *axes.values()):
    labels, keys = dict(zip(axes, point, strict=True)), {}
    for axis, label in labels.items():
      keys |= axes[axis][label]
    told = _told(study.config, _AS_PUBLISHED | keys | always)
    planned.append(Run(labels, seed, told, then))
  return planned


def sweep(
  planned: Sequence[Run], axis: str, losses: Mapping[str, float]
) -> list[Run]:
  """The first seed's runs that are still needed to find an axis's best value.

  It begins in the middle, and ends when the best run has both its neighbours.
  `losses` are those of the first seed so far, by `Run.told`.
  """
  needed = []
  for rivals, i in _sweeps(planned, axis, losses):
    needed += rivals[max(i - 1, 0) : i + 2]
  return [run for run in needed if run.told not in losses]


def best(
  planned: Sequence[Run], axis: str, losses: Mapping[str, float]
) -> list[Run]:
  """The runs of a finished `sweep`, and later seeds' at its best values."""
  winners = {rivals[i].told for rivals, i in _sweeps(planned, axis, losses)}
  return [x for x in planned if x.told in (winners if x.seed else losses)]


def _sweeps(
  planned: Sequence[Run], axis: str, losses: Mapping[str, float]
) -> Iterator[tuple[list[Run], int]]:
  """The first seed's runs that differ in that axis alone, and the best one."""
  groups: dict[tuple[str, ...], list[Run]] = {}
  for run in (run for run in planned if not run.seed):
    groups.setdefault(tuple({**run.labels, axis: ""}.values()), []).append(run)
  for rivals in groups.values():
    # A run that has diverged has None or NaN.
    known = [(losses.get(x.told) or math.inf, i) for i, x in enumerate(rivals)]
    finite = [pair for pair in known if pair[0] < math.inf]
    yield rivals, min(finite)[1] if finite else len(rivals) // 2


def _unshadowed(config: str) -> str:
  """A study's config, by its full path if a user's file has the same name."""
  file, colon, variant = config.partition(":")
  name = _config_flag.shipped_name(file)
  if name and os.path.isfile(file) and not configs.path(name).samefile(file):
    return f"{configs.path(name)}{colon}{variant}"
  return config


def _told(config: str, keys: dict[str, Any]) -> tuple[str, ...]:
  """Arguments for these keys; learners share one batch, however many."""
  config = _unshadowed(config)
  if variant := keys.pop("variant", ""):
    config = f"{config}:{variant}"
  if count := keys.get("learners.count"):
    shares = {
      "learners.batch_size": (GLOBAL_BATCH // count,),
      "data.shards": count,
    }
    keys = {"learners.count": count} | shares | keys
  more = keys.pop("more_tokens", 0)
  if tokens := round(keys.pop("tokens", 0) * (1 + more)):
    keys |= {"stop.tokens": tokens, "inner.decay": tokens}
  return f"--config={config}", *(
    f"{key if key.startswith('--') else f'--config.{key}'}={value}"
    for key, value in keys.items()
  )


# --- Running ------------------------------------------------------------------


def execute(
  folder: pathlib.Path, wanted: Sequence[Run], jobs: int
) -> Iterator[dict[str, Any]]:
  """Runs what has not been run; what is kept of each, as soon as it has ended.

  Each job is a process with one thread and a core of its own, which makes one
  run after the other: to import and trace takes a fifth of a short run.

  Raises `RuntimeError` with the end of a run's log if one fails (what runs
  beside it is finished first), or if a job is killed.
  `ValueError` where the folder has a run of that
  name that was told otherwise (fewer tokens, say).
  """
  missing = []
  for run in wanted:
    if kept := _finished(folder, run):
      yield kept
    else:
      missing.append(run)
  if not missing:
    return
  print(f"{len(missing)} of {len(wanted)} runs to do", file=sys.stderr)
  planned = [config_of(_command(folder, x, x.arguments)) for x in missing]
  largest = max(planned, key=lambda config: max(config.learners.devices))
  context, begun_s = multiprocessing.get_context("spawn"), time.monotonic()
  pool = concurrent.futures.ProcessPoolExecutor(
    jobs, context, _prepare, (largest, folder, context.Value("i"), jobs)
  )
  try:
    with _shipped.spawning():
      ends = [pool.submit(_measure, folder, run) for run in missing]
    for done, (run, end) in enumerate(zip(missing, ends, strict=True), 1):
      kept = end.result()
      left_s = (time.monotonic() - begun_s) / done * (len(missing) - done)
      left = f"{done} of {len(missing)}: {run.name}, {left_s / 60:.0f} min left"
      print(left, file=sys.stderr, flush=True)
      yield kept
  finally:
    # Futures that `pool.map` cancels itself give a traceback after Ctrl-C.
    pool.shutdown(cancel_futures=True)


def _prepare(
  largest: Config, folder: pathlib.Path, begun: Any, jobs: int
) -> None:
  """Readies a job's process, which ends with the study's."""
  from ddiloco._launch import common  # defines flags

  signal.signal(signal.SIGINT, signal.SIG_DFL)  # else it would take another run
  os.environ[children.PARENT_VARIABLE] = str(os.getppid())
  children.die_with_parent()
  _shipped.prepare_imports()
  with begun.get_lock():
    job, begun.value = begun.value, begun.value + 1
  if hasattr(os, "sched_setaffinity"):
    cpus = sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, cpus[job::jobs] or cpus)
  common.prepare_simulation(largest, folder)


def _command(
  workdir: pathlib.Path, run: Run, arguments: Sequence[str]
) -> list[str]:
  """All flags of `ddiloco simulate`."""
  seeds = f"--config.seed={run.seed}", f"--seed={run.seed}"
  where = "--config.learners.threads=1", f"--workdir={workdir}"
  return [*arguments, *seeds, *where]


def _measure(folder: pathlib.Path, run: Run) -> dict[str, Any]:
  workdir = (folder / "runs" / run.name).absolute()
  shutil.rmtree(workdir, ignore_errors=True)
  begun_s, arguments = time.process_time(), run.arguments
  if run.then:
    first, start = workdir / "before", workdir / "start"
    _simulate(first, run, arguments)
    export = [*_shipped.python(), "-m", "ddiloco", "export", "--format=orbax"]
    export += [f"--workdir={first}", f"--output={start}"]
    if subprocess.call(export, stdout=subprocess.DEVNULL):
      raise RuntimeError(f"{first} could not be exported; see above")
    arguments = (*run.then, f"--config.init.path={start}")
  _simulate(workdir, run, arguments)
  facts = {"told": run.told, "cpu_s": round(time.process_time() - begun_s, 1)}
  (workdir / "study.json").write_text(json.dumps(facts))
  return _finished(folder, run)


def _simulate(
  workdir: pathlib.Path, run: Run, arguments: Sequence[str]
) -> None:
  from ddiloco._launch import simulate

  workdir.mkdir(parents=True, exist_ok=True)
  command, log = _command(workdir, run, arguments), workdir / "log.txt"
  flags.FLAGS(["simulate", "--compute=jax", *_other_flags(command)])
  with (
    log.open("w", buffering=1) as file,
    contextlib.redirect_stdout(file),
    contextlib.redirect_stderr(file),
  ):
    print("ddiloco simulate", shlex.join(command))
    try:
      code = simulate.simulate(workdir, weights.pinned(config_of(command)))
    except Exception:  # the log tells of it, as a command's would
      traceback.print_exc()
      code = Exit.FAILED
  if code == Exit.STOPPED:
    os._exit(code)  # else this job would begin its next run
  if code:
    tail = "\n".join(log.read_text().splitlines()[-8:])
    raise RuntimeError(f"run {run.name} ended with {code}; {log}:\n{tail}")
  # As many tokens as the text has, which any run makes again.
  shutil.rmtree(workdir / "cache", ignore_errors=True)


def _finished(folder: pathlib.Path, run: Run) -> dict[str, Any] | None:
  """What is kept of a run; None if it was not completed."""
  workdir = folder / "runs" / run.name
  try:
    summary = json.loads((workdir / "summary.json").read_text())
    facts = json.loads((workdir / "study.json").read_text())
  except (OSError, ValueError):
    return None
  if facts["told"] != run.told:
    line = (workdir / "log.txt").read_text().partition("\n")[0]
    raise ValueError(
      f"{workdir} was made by\n  {line}\nnot with\n  "
      f"{' '.join(run.arguments)}\nGive this study another output folder, or "
      "delete that run."
    )
  steps = [learner["steps"] for learner in summary["learners"].values()]
  traffic = summary["bytes"] or {}
  return {
    "labels": run.labels,
    "seed": run.seed,
    "told": run.told,
    "config_hash": summary["config_hash"],
    "code_version": summary["code_version"],
    "loss": summary["eval"]["loss"],  # held-out nats per byte at the end
    "merged": summary["tokens_merged"] / summary["tokens_processed"],
    "participants": summary["participants_mean"],
    "rounds": summary["rounds"],
    "rounds_per_step": summary["rounds"] / max(steps),
    "up_bytes": traffic.get("up"),
    "down_bytes": traffic.get("down"),
    "peak_bytes": traffic.get("up_round_max"),
    "virtual_s": summary["wall_s"],
    "goodput": summary["goodput"],
    "cpu_s": facts["cpu_s"],
  }


def timeline(
  folder: pathlib.Path, run: Run, window_s: Sequence[float]
) -> list[list[tuple[int, int]]]:
  """Each learner's steps in a window of a finished run, as spans in ms."""
  trace = json.loads((folder / "runs" / run.name / "trace.json").read_text())
  first_ms, last_ms = (1e3 * at_s for at_s in window_s)
  rows: dict[int, list[tuple[int, int]]] = {}
  for step in (x for x in trace["traceEvents"] if x["name"] == "step"):
    begin_ms = max(step["ts"] / 1e3, first_ms)
    end_ms = min((step["ts"] + step["dur"]) / 1e3, last_ms)
    if begin_ms < end_ms:
      span = round(begin_ms - first_ms), round(end_ms - first_ms)
      rows.setdefault(step["tid"], []).append(span)
  return list(rows.values())
