"""Times synchronizing, a study's run and compiling, beside release 0.4.0.

  python -m experiments.perf.speedups [--cases=sync] [--python=INTERPRETER]

The baseline is commit 4526cd51 from the git history, or another checkout. Both
versions run at the same time on one core, so that they meet the same load, and
with an empty compilation cache. All figures are CPU time. Each ratio is from
one pair of processes. There are four cases:

- `sync` simulates four learners with 10 M parameters, whose steps cost almost
  nothing. They use int4 in both directions, RDA, the spectral step and
  momentum. The time of all roles is divided by the parameters that are sent.
- `kernels` times the programs of a learner and a syncer's round with four
  updates. The fragment has 6 x 3840 x 665 parameters, an eighth of the
  flagship's most frequent one.
- `study` simulates 72 steps of four `dense_tiny` learners with the paper's
  method, as a study's job does once it has compiled.
- `compiling` times all tracing and compiling of a `dense_tiny` run with the
  default recipe, and then of a run with other inner and outer learning rates.

The benchmark needs Linux, 6 GB of memory and about seven CPU minutes.
On a shared machine its ratios vary: that of `sync` between 2.2 and 4.5 with
JAX 0.10. With JAX 0.12 it is lower, because the baseline's encoder is twice as
fast there. The train step has not changed, and takes over half of a study's run
and a large part of the compiling.
"""

import concurrent.futures
import json
import os
import pathlib
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator

from absl import app, flags

from experiments.perf import _baseline
from experiments.perf.targets import HERE, Table, Target, command

_ALL_CASES = ["sync", "kernels", "study", "compiling"]
_BASELINE = flags.DEFINE_string("baseline", "", _baseline.HELP)
_CASES = flags.DEFINE_list("cases", _ALL_CASES, "The cases to run.")
_PYTHONS = flags.DEFINE_multi_string(
  "python",
  [],
  "Interpreter to measure with, instead of this one. Repeat it to measure "
  "several releases of JAX.",
)

# Each figure's title and unit, and the speed-up that it should reach.
_FIGURES = {
  "sync": ("synchronizing", "ns per parameter", 3.2),
  "encode": ("a learner's int4 encoder", "ns per parameter", None),
  "add": ("adding a commit's step", "ns per parameter", None),
  "round": ("the syncer's round", "ns per parameter", 1.4),
  "copy": ("a memory copy", "ns per parameter", None),
  "study": ("a study's run, once compiled", "s", 1.3),
  "cold": ("cold compiling", "s", 2.0),
  "sweep": ("compiling for other learning rates", "s", None),
}

_Figures = dict[str, float]


def _run_case(python: str, checkout: pathlib.Path, case: str) -> _Figures:
  with tempfile.TemporaryDirectory() as folder:
    # Beside the other benchmarks, their names would hide modules of libraries.
    for name in "_cases.py", "_idle.py":
      shutil.copy(HERE / name, folder)
    settings = {
      "PYTHONPATH": str(checkout),
      "JAX_PLATFORMS": "cpu",
      "JAX_COMPILATION_CACHE_DIR": "",
      "PJRT_NPROC": "1",
    }
    result = subprocess.run(
      [python, "-B", "_cases.py", case],
      cwd=folder,
      env=os.environ | settings,
      capture_output=True,
      text=True,
    )
  if result.returncode:
    raise RuntimeError(f"{case} failed with {checkout}:\n{result.stderr}")
  figures: _Figures = json.loads(result.stdout.splitlines()[-1])
  print(f"{checkout}: {figures}", file=sys.stderr, flush=True)
  return figures


def _compare(
  jax: str, old: _Figures, new: _Figures
) -> Iterator[Target | Table]:
  table: Table = [[f"CPU time with {jax}", "release 0.4.0", "this version"]]
  for key, (title, unit, bound) in _FIGURES.items():
    if key in new:
      table.append([f"{title}, {unit}", old[key], new[key]])
    if key in new and bound:
      name = f"{title}: speed-up over 0.4.0 ({jax})"
      yield Target(name, old[key] / new[key], at_least=bound)
  if "encode" in new:
    if old["checksum"] != new["checksum"]:
      raise RuntimeError("the two versions' learners computed different bytes")
    name = f"a learner's int4 encoder, in memory copies ({jax})"
    yield Target(name, new["encode"] / new["copy"], at_most=9)
  if "recompiled" in new:
    name = f"programs compiled for other learning rates ({jax})"
    yield Target(name, new["recompiled"], at_most=0)
  yield table


def _find_jax(python: str) -> str:
  script = "import importlib.metadata as m; print('JAX', m.version('jax'))"
  try:
    return subprocess.check_output([python, "-c", script], text=True).strip()
  except (OSError, subprocess.CalledProcessError) as error:
    raise app.UsageError(
      f"--python={python} is no interpreter with JAX. Give the path of one in "
      "an environment that has ddiloco's requirements."
    ) from error


def _measure(folder: pathlib.Path) -> Iterator[Target | Table]:
  if not _CASES.value or not set(_CASES.value) <= set(_ALL_CASES):
    raise app.UsageError(f"--cases takes some of {','.join(_ALL_CASES)}.")
  pythons = map(os.path.abspath, _PYTHONS.value or [sys.executable])
  releases = {python: _find_jax(python) for python in pythons}
  baseline = _baseline.find(_BASELINE.value, folder)
  os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
  for python, jax in releases.items():
    old: _Figures = {}
    new: _Figures = {}
    for case in _CASES.value:
      with concurrent.futures.ThreadPoolExecutor(1) as pool:
        of_baseline = pool.submit(_run_case, python, baseline, case)
        new |= _run_case(python, _baseline.ROOT, case)
        old |= of_baseline.result()
    yield from _compare(jax, old, new)


if __name__ == "__main__":
  command("speedups", _measure)
