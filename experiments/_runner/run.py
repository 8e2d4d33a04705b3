r"""Runs a study: a grid of simulated runs that tests claims about the method.

  ddiloco study --list [NAME]
  ddiloco study learners --output=runs/learners \
    [--seeds=3] [--tokens=1000000] [--jobs=2] [--ray=auto]
  ddiloco study path/to/mine.py --output=runs/mine [--only=AXIS=LABEL]
  ddiloco study paper --output=runs/paper [--quick]
  ddiloco study ablations --config=mine.py --output=runs/mine \
    [--config.model.layers=4] [--tune]

`paper` repeats the paper's tables and figures, and writes an index of them.
With `--config`, `ablations` takes that config's model, corpus, batch and
learning rates. So does a file that adds arms to the ablations.

If it is interrupted or runs fail, the same command continues. The study's page
is updated after each run. `--publish` also writes the results to
`experiments/results` and regenerates the pages there; without a study's name it
only regenerates them.
`--extend` keeps a study's published runs, also those of earlier releases. It
makes the runs that are missing or whose settings have changed, or with `--only`
the named ones.
"""

import contextlib
import dataclasses
import fcntl
import importlib
import json
import pathlib
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from typing import Any, NoReturn

from absl import app, flags

from ddiloco import _shipped
from ddiloco.config import ConfigError
from ddiloco.config.spelling import whole_number
from ddiloco.config.types import Exit
from ddiloco.engine.version import code_version

from .. import study
from ..studies._ablations import arms, own_config, tuning
from ..studies._paper import QUICK_TOKENS
from . import (
  catalogue,
  columns,
  differences,
  figures,
  inputs,
  kept_runs,
  listing,
  making,
  pages,
  results_file,
  run_flags,
  run_keys,
  study_file,
)
from . import failures as failures_lib
from .jobs import orders, outputs, running
from .output import places
from .paper import index, items

LIST = flags.DEFINE_bool(
  "list",
  False,
  "Show the published studies, or those named, with their claims.",
)
OUTPUT = flags.DEFINE_string(
  "output", "", "Directory or bucket (gs://, s3://) for the runs and results."
)
SEEDS = flags.DEFINE_integer(
  "seeds",
  0,
  "Seeds for each grid point; 0: the study's own number.",
  lower_bound=0,
)
FIRST_SEED = flags.DEFINE_integer(
  "first_seed", None, "The first seed; default: the study's own.", lower_bound=0
)
TOKENS = flags.DEFINE_list(
  "tokens",
  [],
  "Token budget of each run, or a list of budgets. A shipped study scales its "
  "schedule to it.",
)
JOBS = flags.DEFINE_integer(
  "jobs",
  0,
  "Runs in parallel; 0: one for each GPU or TPU chip, or else for each core.",
  0,
)
_RAY = flags.DEFINE_string(
  "ray", "", "Make the runs on the Ray cluster at this address, such as auto."
)
ONLY = flags.DEFINE_multi_string(
  "only", [], "AXIS=LABEL: make only the runs with this label."
)
QUICK = flags.DEFINE_bool(
  "quick", False, "For `paper` and its studies: one seed and a small budget."
)
_TUNE = flags.DEFINE_bool(
  "tune", False, "For the ablations and your arms: first tune their rates."
)
EXTEND = flags.DEFINE_bool(
  "extend", False, "Keep the published runs, also those of earlier releases."
)
PUBLISH = flags.DEFINE_bool(
  "publish", False, "Also write the results into the checkout."
)
# --config and its overrides. They are no flags of this module, because a job's
# process imports it together with `ddiloco simulate`, which defines them.
_config_flags: list[str] = []


def run(name: str) -> None:
  """Runs what is missing of a study; concludes from what there is so far."""
  with places.open_output(OUTPUT.value) as output:
    if name == listing.PAPER:
      _run_paper(output)
      return
    ended = _run_study(name, output)
    page = output.folder / f"{study_file.short_name(name)}.md"
    print(page.read_text("utf-8"))
  failures_lib.check(*ended)


def _run_paper(output: places.Output) -> None:
  """Repeats the paper's tables and figures; updates the index after each."""
  folder = _make_folder(output.folder)
  if QUICK.value:
    print(pages.QUICK_NOTE.replace("**", ""), file=sys.stderr)
  ended = []
  for name in items.STUDIES:
    places.refuse_foreign(output, name, OUTPUT.value)
  with _locked(output, listing.PAPER):
    # The index also shows the studies that an earlier command has reached.
    for name in items.STUDIES:
      output.fetch(folder / f"{name}.json")
    try:
      for item in items.CALCULATIONS:
        output.fetch(folder / index.name_output(item))
        _calculate(item, folder / index.name_output(item))
      for i, name in enumerate(items.STUDIES, 1):
        index.write(folder)
        progress = f"Study {i} of {len(items.STUDIES)}: {name}"
        print(progress, file=sys.stderr, flush=True)
        ended += _run_study(name, output)
    finally:
      index.write(folder)
    output.save()
  print((folder / index.FILE).read_text("utf-8"))
  failures_lib.check(*ended)


def _calculate(item: items.Calculation, output: pathlib.Path) -> None:
  """Saves what a calculation's command prints, unless that has been done."""
  if output.exists():
    return
  command = f"ddiloco {' '.join(item.arguments)}"
  print(f"{item.name}: {command}", file=sys.stderr, flush=True)
  done = subprocess.run(
    [*_shipped.python(), "-m", "ddiloco", *item.arguments],
    stdout=subprocess.PIPE,
    check=False,
  )
  if done.returncode:
    raise RuntimeError(f"{command} ended with {done.returncode}; see above")
  output.write_bytes(done.stdout)


def _shorten(name: str, of: study.Study) -> study.Study:
  """One of the paper's studies with one seed and its budget for --quick."""
  module = importlib.import_module(f"..studies.{name}", __package__)
  quick = getattr(module, "QUICK", of._replace(tokens=(QUICK_TOKENS,)))
  return quick._replace(claims=of.claims, seeds=1)


def _make_folder(folder: pathlib.Path) -> pathlib.Path:
  """Creates the output folder."""
  try:
    folder.mkdir(parents=True, exist_ok=True)
  except OSError as error:
    raise ValueError(
      f"--output={folder} cannot be used as a folder: {error.strerror}. Choose "
      "another."
    ) from error
  return folder


def _run_study(name: str, output: places.Output) -> list[failures_lib.Failures]:
  of, docstring = catalogue.load(name)
  if QUICK.value:
    of = _shorten(name, of)
  if FIRST_SEED.value is not None:
    of = of._replace(first_seed=FIRST_SEED.value)
  about: dict[str, Any] = {}
  ended: list[failures_lib.Failures] = []
  if _has_own_settings() or _is_resized(name) or arms.are_given(of):
    made = _adapt_ablations(name, of)
    if _TUNE.value:
      made = _tune(name, made, output, ended)
    print(made.summarize(), file=sys.stderr)
    of, about = made.study, made.record(docstring if arms.are_given(of) else "")
  if of.commit:
    raise ValueError(
      f"{name} needs code that was deleted since. To run it all the "
      f"same: git checkout {of.commit}"
    )
  if of.live and (TOKENS.value or EXTEND.value or ONLY.value):
    raise ValueError(
      f"{name} times processes: leave out --tokens, --extend and --only"
    )
  if of.live and _RAY.value:
    print(f"{name} runs on this machine, not on Ray.", file=sys.stderr)
  if study_file.is_path(name) and not of.live:
    study_file.check_labels(of, study.runs(of, of.tokens, 1), columns.COLUMNS)
  wanted = [] if of.live else _plan(of)
  if ONLY.value:
    of, wanted = _select(of, wanted, output.folder)
    if not PUBLISH.value:
      named = (run.labels for run in wanted if _is_named(run))
      about[figures.SELECTED] = list({str(x): x for x in named}.values())
  earlier = _keep_published(name, of, wanted)
  with _locked(output, study_file.short_name(name)):
    return [*ended, _run_in(output, name, of, wanted, about, earlier)]


def _keep_published(
  name: str, of: study.Study, wanted: list[study.Run]
) -> kept_runs.Kept:
  """With --extend, the study's published runs that stay in its results."""
  if not EXTEND.value or QUICK.value or _has_own_settings():
    return kept_runs.Kept()
  results = catalogue.published(name)
  obstacle = kept_runs.find_obstacle(of, results)
  if obstacle and PUBLISH.value and ONLY.value:
    raise ValueError(
      f"--publish needs the whole of {name}, because {obstacle}. Leave out "
      "--only."
    )
  if obstacle or not results:
    return kept_runs.Kept()
  made = outputs.find_finished(places.find_folder(OUTPUT.value))
  renewed = made.keys() | _reusable().keys()
  if ONLY.value:
    renewed = {(run.told, run.seed) for run in wanted}
  planned = kept_runs.plan(of, _read_budgets() or of.tokens, results)
  compared = kept_runs.compare(of, planned, results)
  earlier = kept_runs.choose(results, compared, wanted, renewed)
  for line in kept_runs.explain(results, compared, earlier):
    print(line, file=sys.stderr)
  return dataclasses.replace(earlier, planned=planned)


def _has_own_settings() -> bool:
  """Whether flags make the ablations differ from the published ones."""
  return bool(_config_flags) or _TUNE.value


def _is_resized(name: str) -> bool:
  """Whether --tokens gives the ablations other schedules and failures."""
  return name == "ablations" and bool(TOKENS.value)


def _adapt_ablations(name: str, of: study.Study) -> own_config.Ablations:
  """The ablations for --config, or those that a file's arms need."""
  if study_file.is_path(name) and not arms.are_given(of):
    raise ValueError(
      f"--config and --tune are for arms of the ablations, but no run of "
      f"{name} has the key {arms.KEY!r}. Set `config` or `tuned` in the file "
      "instead."
    )
  budgets = _read_budgets()
  if len(budgets) > 1:
    raise ValueError(
      "the ablations take one budget in --tokens. Run the command once for "
      "each, with an --output of its own."
    )
  try:
    made = own_config.make(of, _config_flags, sum(budgets))
  except run_keys.BAD_KEYS as error:
    raise ValueError(str(error)) from error
  for left_out, reason in made.left_out.items():
    if f"run={left_out}" in ONLY.value:
      raise ValueError(f'the run "{left_out}" cannot apply. {reason}')
    print(f'"{left_out}" is left out. {reason}', file=sys.stderr)
  return made


def _tune(
  name: str,
  made: own_config.Ablations,
  output: places.Output,
  ended: list[failures_lib.Failures],
) -> own_config.Ablations:
  """Tunes the rates of the wanted runs, and adds its failures to `ended`."""
  of, wanted = made.study, _plan(made.study)
  study_file.check_labels(of, wanted, columns.COLUMNS)
  seed = tuning.choose_seed({run.seed for run in wanted})
  if ONLY.value:
    _, wanted = _select(of, wanted, output.folder)

  def measure(stage: study.Study) -> dict[str, Any]:
    print(f"Tuning {', '.join(stage.grid['run'])}.", file=sys.stderr)
    planned, runs = study.runs(stage, stage.tokens, 1), []
    ended.append(failures := failures_lib.Failures(planned, output.folder))
    none = kept_runs.Kept()
    progress = _simulate(name, stage, planned, output, none, failures)
    with contextlib.closing(progress):
      for so_far in progress:
        runs = so_far
        output.save(may_wait=True)
    return {"runs": runs, **failures.record()}

  with _locked(output, study_file.short_name(name)):
    return made.tune((run.labels["run"] for run in wanted), seed, measure)


def _select(
  of: study.Study, wanted: list[study.Run], folder: pathlib.Path
) -> tuple[study.Study, list[study.Run]]:
  """The runs that --only names, and the finished ones, which the page keeps."""
  for text in ONLY.value:
    if "=" not in text:
      example = "=".join(next(iter(wanted[0].labels.items())))
      raise ValueError(
        f"--only={text}: give an axis and a label, as in "
        f"--only={shlex.quote(example)}."
      )
  labels = _read_only()
  for axis, named in labels.items():
    for label in named:
      study_file.check_selects("--only", {axis: label}, wanted)
  made = outputs.find_finished(folder).keys() | _reusable().keys()
  selected = [x for x in wanted if _is_named(x) or (x.told, x.seed) in made]
  return of._replace(tuned="") if of.tuned in labels else of, selected


def _read_only() -> dict[str, list[str]]:
  """The labels that --only names on each axis."""
  labels: dict[str, list[str]] = {}
  for text in ONLY.value:
    axis, _, label = (part.strip() for part in text.partition("="))
    labels.setdefault(axis, []).append(label)
  return labels


def _is_named(run: study.Run) -> bool:
  return all(run.labels[axis] in x for axis, x in _read_only().items())


def _announce(of: study.Study, wanted: list[study.Run]) -> None:
  """Says how the runs differ in ways that the study does not vary."""
  first = [run for run in wanted if run.seed == wanted[0].seed]
  timed = any(run.seconds for run in first)
  points = [(run.labels, run_flags.resolve(run.arguments)) for run in first]
  recorded = differences.record(of, points, timed=timed)
  lines = differences.announce(of, recorded)
  if timed:
    lines.append(
      "Timed runs differ in their tokens, and each has its own betas."
    )
  for line in lines:
    print(line, file=sys.stderr, flush=True)


@contextlib.contextmanager
def _locked(output: places.Output, short: str) -> Iterator[None]:
  """Keeps out a second command, which would delete this one's open runs."""
  folder = _make_folder(output.folder)
  places.refuse_foreign(output, short, OUTPUT.value)
  (folder / "runs").mkdir(exist_ok=True)
  with (folder / "runs" / f".{short}.lock").open("w") as lock:
    try:
      fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError as error:
      raise ValueError(
        f"another command is running the study {short} in {folder}. Wait for "
        "it, or choose another --output. --jobs runs a study in parallel."
      ) from error
    yield


def _run_in(
  output: places.Output,
  name: str,
  of: study.Study,
  wanted: list[study.Run],
  about: dict[str, Any],
  earlier: kept_runs.Kept,
) -> failures_lib.Failures:
  """Makes the runs, and writes the results and the page after each."""
  folder, short = output.folder, study_file.short_name(name)
  head = {"command": _command(name), **about}
  if EXTEND.value and ONLY.value and (earlier.runs or PUBLISH.value):
    head["command"] = catalogue.published(name)["command"]  # It makes all runs.
  if QUICK.value:
    head["quick"] = True
  if wanted:
    _announce(of, wanted)
  reusable = earlier.index(wanted) | _reusable()
  head["claims"] = results_file.list_fixed_claims(
    name, of, wanted, folder, earlier, reusable
  )
  failures = failures_lib.Failures(wanted, folder)
  first_stages = {making.name_first_stage(run) for run in wanted if run.then}
  output.save(first_stages)
  if of.live:
    progress = making.time_live(of, folder, SEEDS.value or of.seeds)
  else:
    progress = _simulate(name, of, wanted, output, earlier, failures)
  with contextlib.ExitStack() as stack:
    if PUBLISH.value:  # That takes seconds, so it is not done after each run.
      stack.callback(index.publish, catalogue.RESULTS)
    stack.callback(progress.close)  # An error ends the jobs too.
    for made in progress:
      runs = earlier.add_to(of, made)
      if wanted and runs:
        head["settings"] = results_file.record_settings(
          of, wanted, runs, earlier
        )
      text = results_file.format_json(head | failures.record(), runs)
      (folder / f"{short}.json").write_text(text, "utf-8")
      pages.write(name, json.loads(text), folder)
      if PUBLISH.value:
        (catalogue.RESULTS / f"{name}.json").write_text(text, "utf-8")
      output.save(first_stages, may_wait=True)
  output.save()
  return failures


def _command(name: str) -> str:
  """The command that repeats this study."""
  output = f"--output=runs/{study_file.short_name(name)}"
  command = ["ddiloco", "study", name, *_config_flags, output]
  command += ["--quick"] * QUICK.value + ["--tune"] * _TUNE.value
  command += [f"--seeds={SEEDS.value}"] if SEEDS.value else []
  if FIRST_SEED.value is not None:
    command.append(f"--first_seed={FIRST_SEED.value}")
  command += [f"--only={label}" for label in ONLY.value]
  command += [f"--tokens={','.join(TOKENS.value)}"] if TOKENS.value else []
  return shlex.join(command)


def _read_budgets() -> list[int]:
  """The values of --tokens; raises `ValueError`."""
  try:
    tokens = [whole_number(budget) for budget in TOKENS.value]
  except ValueError as error:
    raise ValueError(
      f"--tokens={','.join(TOKENS.value)}: give whole numbers, as in "
      "--tokens=1000000,2.5M."
    ) from error
  if tokens and min(tokens) <= 0:
    raise ValueError(f"--tokens={min(tokens)}: a budget must be positive.")
  return tokens


def _plan(of: study.Study) -> list[study.Run]:
  """The study's runs; raises `ValueError` before any begins if one is wrong."""
  tokens = _read_budgets() or of.tokens
  wanted = study.runs(of, tokens, SEEDS.value or of.seeds)
  if TOKENS.value and all(run.seconds for run in wanted):
    raise ValueError(
      "this study's runs end at a given time, which sets their tokens. Leave "
      "out --tokens."
    )
  for run in wanted:
    try:
      for arguments in filter(None, (run.arguments, run.then)):
        inputs.digests(run_flags.resolve(arguments))
    except run_keys.BAD_KEYS as error:
      raise ValueError(f"run {run.name}: {_explained(error)}") from error
  return wanted


def _explained(error: Exception) -> str:
  """Why a run's flags give no config, and the remedy."""
  if isinstance(error, LookupError | AttributeError):
    return (
      f"the config file lacks a key that the study sets: {error}\nCheck its "
      "spelling."
    )
  values = dict(error.conflict) if isinstance(error, ConfigError) else {}
  if "inner.warmup" in values and "inner.decay" in values:
    given = " and ".join(f"{key} = {x!r}" for key, x in values.items())
    return (
      f"{given}: a study's learning-rate schedule ends "
      "at its token budget, which must leave room for the warm-up. Raise "
      "--tokens, or set a shorter inner.warmup in the study's keys."
    )
  return str(error)


def _reusable() -> dict[tuple[str, int], kept_runs.Record]:
  """With --extend, the published runs by cache key and seed."""
  names = catalogue.names() if EXTEND.value else ()
  published = map(catalogue.published, names)
  return {
    (run["told"], run["seed"]): run
    for results in filter(None, published)
    for run in results["runs"]
    if "told" in run  # live runs have none
  }


def _explain_extend(
  name: str, of: study.Study, wanted: list[study.Run]
) -> None:
  """Says why published runs will be repeated, if none of them can be kept."""
  results = catalogue.published(name)
  if not (
    QUICK.value or _has_own_settings() or kept_runs.find_obstacle(of, results)
  ):
    return
  published, reusable = (results or {}).get("runs", ()), _reusable()
  repeated = [
    old
    for run in wanted
    for old in published
    if (old["labels"], old["seed"]) == (run.labels, run.seed)
    and (run.told, run.seed) not in reusable
  ]
  if not repeated:
    return
  versions = {old.get("code_version") or "unrecorded" for old in repeated}
  if others := sorted(versions - {code_version()}):
    why = f"other code ({', '.join(others)}; this is {code_version()})"
  else:
    why = "another config, module or corpus"
  print(
    f"--extend cannot reuse {len(repeated)} published runs of {name}: they "
    f"were made with {why}. They will be run again.",
    file=sys.stderr,
  )


def _simulate(
  name: str,
  of: study.Study,
  wanted: list[study.Run],
  output: places.Output,
  earlier: kept_runs.Kept,
  failures: failures_lib.Failures,
) -> making.Progress:
  """Makes the missing runs, as the flags say."""
  if EXTEND.value:
    _explain_extend(name, of, wanted)
  # Tuned runs have the names of untuned ones, which may be there already.
  suffix = "-tuned" if _TUNE.value else ""
  options = making.Options(
    owner=study_file.short_name(name) + suffix,
    jobs=JOBS.value,
    ray_address=_RAY.value,
    has_bucket=places.is_bucket(OUTPUT.value),
  )
  known = earlier.index(wanted) | _reusable()
  return making.simulate(of, wanted, known, output, failures, options)


def main(argv: list[str]) -> None:
  """Lists the studies, runs one, or makes the pages of all."""
  _shipped.prepare_imports()
  if LIST.value:
    named = [x for x in argv[1:] if x in (*catalogue.names(), listing.PAPER)]
    print("\n".join(map(listing.describe, named)) or listing.describe_all())
    return
  is_own = _has_own_settings() or any(map(study_file.is_path, argv[1:]))

  def leave(message: str, code: Exit) -> NoReturn:
    if not is_own:
      sys.exit(message)  # As released, a shipped study always ends with 1.
    print(message, file=sys.stderr)
    sys.exit(code)

  if problem := _usage_problem(argv[1:]):
    raise app.UsageError(problem, Exit.USER_ERROR if is_own else Exit.FAILED)
  try:
    for name in argv[1:]:
      running.keep_off_accelerators()
      run(name)
  except failures_lib.RunsFailed as error:
    code = Exit.USER_ERROR if error.is_rejected else Exit.FAILED
    leave(places.translate_paths(f"error: {error}", OUTPUT.value), code)
  except (orders.RejectedInput, ValueError) as error:
    message = places.translate_paths(f"error: {error}", OUTPUT.value)
    leave(message, Exit.USER_ERROR)
  except RuntimeError as error:
    leave(f"error: {error}", Exit.FAILED)
  except OSError as error:
    path = outputs.find_full_disk(error, places.find_folder(OUTPUT.value))
    reason = outputs.describe_full_disk(path) if path else error
    leave(f"error: {reason}", Exit.FAILED)
  except KeyboardInterrupt:
    leave("Stopped. The same command goes on from here.", Exit.STOPPED)
  if PUBLISH.value:
    index.publish(catalogue.RESULTS)


def _usage_problem(names: list[str]) -> str:
  """What is wrong with the arguments; empty if nothing is."""
  if PUBLISH.value and not _shipped.IS_CHECKOUT:
    return (
      "--publish changes the project's own pages, so it needs a checkout. "
      "Leave it out: the results are written to --output."
    )
  if PUBLISH.value and (QUICK.value or (ONLY.value and not EXTEND.value)):
    return (
      "--publish needs the whole study. Leave out --quick. Leave out --only, "
      "or add --extend to keep the other published runs."
    )
  is_adaptable = names == ["ablations"] or any(map(study_file.is_path, names))
  if _has_own_settings() and (not is_adaptable or PUBLISH.value or QUICK.value):
    return (
      "--config is for the study `ablations` and your arms of it, without "
      "--publish or --quick, and so is --tune. Write overrides as "
      "--config.KEY=VALUE. For other studies, set `config` in a study's file."
    )
  if len(names) > 1 or not (names or PUBLISH.value):
    return "name one study, or a study's file; --list shows them all"
  shipped = catalogue.names()
  for name in names:
    if not study_file.is_path(name) and name not in (*shipped, listing.PAPER):
      return (
        f"no study {name!r}; there are {', '.join(shipped)}. `paper` "
        "runs those of the paper. The name of a study's file ends in .py."
      )
    is_shipped = not study_file.is_path(name)
    has_quick = name == listing.PAPER or (
      is_shipped and items.accepts_quick(name)
    )
    if QUICK.value and not has_quick:
      return (
        "--quick is for `paper` and its studies. Shorten this one with "
        "--tokens and --seeds."
      )
    if (QUICK.value or name == listing.PAPER) and TOKENS.value:
      return "--quick and `paper` have their own budgets. Leave out --tokens."
    if name == listing.PAPER and ONLY.value:
      return "--only is for one study. Name it instead of `paper`."
    if study_file.is_path(name) and PUBLISH.value:
      return (
        "--publish is for the studies in experiments/studies. Leave it out: "
        "the results are written to --output."
      )
    if not OUTPUT.value:
      short = study_file.short_name(name)
      return f"--output is missing, as in --output=runs/{short}"
  return ""


def _parse_flags(argv: list[str]) -> list[str]:
  """Sets --config and its overrides aside, and parses the other flags."""
  words = iter(flags.FLAGS.read_flags_from_files(argv[1:], force_gnu=False))
  others, _config_flags[:] = [argv[0]], []
  for word in words:
    if word in ("--config", "-config"):
      _config_flags.append(f"--config={next(words, '')}")
    elif re.match(r"--?(no)?config[.=]", word):
      _config_flags.append(word)
    else:
      others.append(word)
  remaining: list[str] = app.parse_flags_with_usage(others)
  return remaining


if __name__ == "__main__":
  app.run(main, flags_parser=_parse_flags)
