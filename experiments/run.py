r"""Runs a study: a grid of simulated runs that tests claims about the method.

  ddiloco study --list
  ddiloco study merge_rule --output=runs/merge_rule \
    [--seeds=3] [--tokens=1000000] [--jobs=2]

If it is interrupted, the same command continues. The study's page is updated
after each run. `--publish` also writes the results to `experiments/results` and
regenerates the pages there; without a study's name it only regenerates them.
`--extend` skips the runs that any published study already has.
"""

import json
import pathlib
import shlex
import sys
import time
from collections.abc import Iterator
from concurrent.futures import BrokenExecutor
from typing import Any

from absl import app, flags

from ddiloco import _shipped
from ddiloco.live.workdir import cores

from . import pages, study

LIST = flags.DEFINE_bool("list", False, "Show all studies and their claims.")
OUTPUT = flags.DEFINE_string(
  "output", "", "Directory for the runs and results."
)
SEEDS = flags.DEFINE_integer(
  "seeds",
  0,
  "Seeds for each grid point; 0: the study's own number.",
  lower_bound=0,
)
TOKENS = flags.DEFINE_list(
  "tokens", [], "Token budget of each run, or a list of budgets."
)
JOBS = flags.DEFINE_integer(
  "jobs", 0, "Runs in parallel; 0: one for each core.", 0
)
EXTEND = flags.DEFINE_bool("extend", False, "Repeat no published run.")
PUBLISH = flags.DEFINE_bool(
  "publish", False, "Also write the results into the checkout."
)
Kept = dict[str, Any]  # of a run


def overview() -> str:
  """A line for each study, and for each of its claims."""
  lines = []
  for name in pages.names():
    of, docstring = pages.load(name)
    results = pages.published(name)
    minutes = pages.cost(results)
    more = f", {minutes} minutes of a core" if minutes else ""
    lines.append(
      f"{name}: {docstring.strip().splitlines()[0]} [{of.paper}{more}]"
    )
    for claim in of.claims:
      measured, state = pages.judge(results, claim)
      told = f"{claim.text}: {pages.bound(claim)}"
      lines.append(f"  {state:12}  {told}{measured and f' ({measured})'}")
  lines.append(f"{pages.CANNOT}:")
  lines += [f"  {what} [{item}]" for item, what in pages.UNTESTED.items()]
  return "\n".join(lines)


def run(name: str) -> None:
  """Runs what is missing of a study; concludes from what there is so far."""
  of, _ = pages.load(name)
  if of.commit:
    raise ValueError(
      f"{name} needs code that was deleted since. To run it all the "
      f"same: git checkout {of.commit}"
    )
  if of.live and (TOKENS.value or EXTEND.value):
    raise ValueError(f"{name} times processes: leave out --tokens and --extend")
  folder = pathlib.Path(OUTPUT.value)
  folder.mkdir(parents=True, exist_ok=True)
  command = ["ddiloco", "study", name, f"--output=runs/{name}"]
  command += [f"--seeds={SEEDS.value}"] if SEEDS.value else []
  command += [f"--tokens={','.join(TOKENS.value)}"] if TOKENS.value else []
  head = json.dumps({"command": shlex.join(command)})[:-1]
  for runs in (_time if of.live else _simulate)(of, folder):
    lines = ",\n".join(map(json.dumps, runs))
    text = f'{head}, "runs": [\n{lines}\n]}}\n'
    for place in (pages.RESULTS, folder) if PUBLISH.value else (folder,):
      (place / f"{name}.json").write_text(text, "utf-8")
      pages.write(name, json.loads(text), place)
  print((folder / f"{name}.md").read_text("utf-8"))


def _time(of: study.Study, folder: pathlib.Path) -> Iterator[list[Kept]]:
  """All runs so far, after each. A seed is a repetition."""
  measure, runs = _shipped.import_module(of.live).measure, []
  begun_s = time.monotonic()
  for seed in range(SEEDS.value or of.seeds):
    for done in measure(folder.absolute() / "runs" / str(seed)):
      print(", ".join(done["labels"].values()), "is done", file=sys.stderr)
      took_s, begun_s = time.monotonic() - begun_s, time.monotonic()
      # Nothing else may use a core meanwhile.
      runs.append(done | {"seed": seed, "cpu_s": round(took_s * cores(), 1)})
      yield runs


def _simulate(of: study.Study, folder: pathlib.Path) -> Iterator[list[Kept]]:
  """All runs so far, after each and at the end."""
  tokens = [int(budget) for budget in TOKENS.value] or of.tokens
  wanted = study.runs(of, tokens, SEEDS.value or of.seeds)
  published = map(pages.published, pages.names()) if EXTEND.value else ()
  measured = {
    (run["told"], run["seed"]): run
    for results in filter(None, published)
    for run in results["runs"]
    if "told" in run  # live runs have none
  }

  def so_far() -> list[Kept]:
    return [
      measured[run.told, run.seed] | {"labels": run.labels}
      for run in wanted
      if (run.told, run.seed) in measured
    ]

  def make(some: list[study.Run]) -> Iterator[list[Kept]]:
    distinct = {(run.told, run.seed): run for run in some}
    missing = [run for key, run in distinct.items() if key not in measured]
    for done in study.execute(folder, missing, JOBS.value or cores()):
      key = done["told"], done["seed"]
      if of.timeline_s and not done["seed"]:
        done["timeline"] = study.timeline(folder, distinct[key], of.timeline_s)
      measured[key] = done
      yield so_far()

  def losses() -> dict[str, float]:
    return {told: x["loss"] for (told, seed), x in measured.items() if not seed}

  if of.tuned:
    while needed := study.sweep(wanted, of.tuned, losses()):
      yield from make(needed)
    wanted = study.best(wanted, of.tuned, losses())
  yield from make(wanted)
  yield so_far()


def main(argv: list[str]) -> None:
  """Lists the studies, runs one, or makes the pages of all."""
  _shipped.prepare_imports()
  known = pages.names()
  if LIST.value:
    print(overview())
    return
  if PUBLISH.value and not _shipped.IS_CHECKOUT:
    raise app.UsageError(
      "--publish changes the project's own pages, so it needs a checkout. "
      "Leave it out: the results are written to --output."
    )
  if len(argv) > 2 or not (argv[1:] or PUBLISH.value):
    raise app.UsageError("name one study; --list shows them all")
  if argv[1:] and argv[1] not in known:
    raise app.UsageError(f"no study {argv[1]!r}; there are {', '.join(known)}")
  if argv[1:] and not OUTPUT.value:
    raise app.UsageError(f"--output is missing, as in --output=runs/{argv[1]}")
  try:
    for name in argv[1:]:
      run(name)
  except BrokenExecutor:
    sys.exit("error: a job was killed (no memory? lower --jobs). Start again.")
  except (RuntimeError, ValueError) as error:
    sys.exit(f"error: {error}")
  except KeyboardInterrupt:
    sys.exit("Stopped. The same command goes on from here.")
  if PUBLISH.value:
    for name in known:
      if results := pages.published(name):
        pages.write(name, results, pages.RESULTS)
    (pages.RESULTS / "README.md").write_text(pages.index(), "utf-8")


if __name__ == "__main__":
  app.run(main)
