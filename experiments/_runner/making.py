"""Makes the runs that a study lacks, and yields the results as they arrive."""

import contextlib
import math
import pathlib
import sys
import time
from collections.abc import Generator, Iterator
from typing import NamedTuple

from ddiloco import _shipped
from ddiloco.live.run.resolving import cores

from .. import study
from . import corpora, kept_runs
from . import disk as disk_lib
from . import failures as failures_lib
from .jobs import outputs
from .output import places

Progress = Generator[list[kept_runs.Record]]  # all runs so far, after each


def name_first_stage(run: study.Run) -> tuple[str, int]:
  """The cache key and seed of the run from which a run with `then` starts."""
  return run._replace(then=()).told, run.seed


def _subfolder(folder: pathlib.Path, name: str) -> str:
  """Where below `runs` a study keeps its runs; empty for a folder's first."""
  owner = folder / "runs" / ".study"
  owner.parent.mkdir(exist_ok=True)
  with contextlib.suppress(FileExistsError), owner.open("x") as file:
    file.write(name)
  if not owner.read_text():  # The disk was full.
    owner.write_text(name)
  return "" if owner.read_text() == name else name


def time_live(of: study.Study, folder: pathlib.Path, seeds: int) -> Progress:
  """All runs so far, after each. A seed is a repetition."""
  measure, runs = _shipped.import_module(of.live).measure, []
  begun_s = time.monotonic()
  for seed in range(of.first_seed, of.first_seed + seeds):
    for done in measure(folder.absolute() / "runs" / str(seed)):
      print(", ".join(done["labels"].values()), "is done", file=sys.stderr)
      took_s, begun_s = time.monotonic() - begun_s, time.monotonic()
      # Nothing else may use a core meanwhile.
      cpu_s = done.get("cpu_s", round(took_s * cores(), 1))
      runs.append(done | {"seed": seed, "cpu_s": cpu_s})
      yield runs


def _count_runs(
  of: study.Study, wanted: list[study.Run], finished: set[tuple[str, int]]
) -> None:
  """Says how many different runs the study has."""
  keys = {(run.told, run.seed) for run in wanted}
  text = f"The study has {len(keys)} run(s)"
  if of.tuned:
    text += f" at most, and makes them in turns to search for {of.tuned}"
  if done := len(keys & finished):
    text += f"; {done} are finished"
  print(f"{text}.", file=sys.stderr, flush=True)


def _check_needs(
  of: study.Study,
  wanted: list[study.Run],
  finished: set[tuple[str, int]],
  folder: pathlib.Path,
  options: Options,
) -> None:
  """Opens the data of the missing runs, and says how much disk they need."""
  distinct: dict[tuple[str, int], study.Run] = {}
  for run in wanted:
    distinct.setdefault((run.told, run.seed), run)
  given = [
    study.make_order(x) for key, x in distinct.items() if key not in finished
  ]
  if not given:
    return
  passes = corpora.check(given, is_remote=bool(options.ray_address))
  disk = disk_lib.describe(given, folder, is_moved=options.has_bucket)
  if of.tuned:
    disk += " The search will skip some of these runs."
  for line in filter(None, (disk, corpora.warn_of_repeats(passes))):
    print(line, file=sys.stderr, flush=True)


def _fetch_first_stages(output: places.Output, runs: list[study.Run]) -> None:
  """Brings back the finished runs from which unfinished ones start."""
  made = outputs.find_finished(output.folder)
  for run in runs:
    if run.then and (run.told, run.seed) not in made:
      if workdir := made.get(name_first_stage(run)):
        output.fetch(workdir)


class Options(NamedTuple):
  """Where a study's runs are made and kept."""

  owner: str  # names their subfolder, if another study has the output too
  jobs: int
  ray_address: str
  has_bucket: bool  # whether finished runs move to a bucket


def simulate(
  of: study.Study,
  wanted: list[study.Run],
  reusable: dict[tuple[str, int], kept_runs.Record],
  output: places.Output,
  failures: failures_lib.Failures,
  options: Options,
) -> Progress:
  """All wanted runs so far, after each and at the end."""
  folder, measured = output.folder, dict(reusable)
  subfolder = _subfolder(folder, options.owner)
  finished = measured.keys() | outputs.find_finished(folder).keys()
  _count_runs(of, wanted, finished)
  _check_needs(of, wanted, finished, folder, options)

  def so_far() -> list[kept_runs.Record]:
    return [
      measured[run.told, run.seed] | {"labels": run.labels}
      for run in wanted
      if (run.told, run.seed) in measured
    ]

  def make(some: list[study.Run]) -> Iterator[list[kept_runs.Record]]:
    distinct: dict[tuple[str, int], study.Run] = {}
    for run in some:
      distinct.setdefault((run.told, run.seed), run)
    ended = measured.keys() | failures.list_keys()
    missing = [run for key, run in distinct.items() if key not in ended]
    _fetch_first_stages(output, missing)
    for done in study.execute(
      folder,
      missing,
      options.jobs,
      subfolder,
      _ray_address=options.ray_address,
      _goes_on=True,
    ):
      key = done["told"], done["seed"]
      if "error" in done:
        failures.add(distinct[key], done["error"])
        yield so_far()
        continue
      is_drawn = done["seed"] == of.first_seed and "diverged" not in done
      if of.timeline_s and is_drawn:
        if workdir := outputs.find_finished(folder).get(key):
          output.fetch(workdir / "trace.json")
        done["timeline"] = study.timeline(folder, distinct[key], of.timeline_s)
      measured[key] = done
      yield so_far()

  def losses() -> dict[str, float]:
    known = dict.fromkeys(failures.list_keys(), math.inf)
    known |= {key: kept["loss"] for key, kept in measured.items()}
    return {
      told: x for (told, seed), x in known.items() if seed == of.first_seed
    }

  if of.tuned:
    while needed := study.sweep(wanted, of.tuned, losses()):
      yield from make(needed)
    wanted = study.best(wanted, of.tuned, losses())
  yield from make(wanted)
  yield so_far()
