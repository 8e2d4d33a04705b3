"""Trains in virtual time from a notebook or a script: `ddiloco.simulate`.

The run is made by the `simulate` command in a child process. JAX fixes its
devices and threads when it is first used, so only a new process gives the same
bits as the command, whatever the caller has done with JAX.
"""

import collections
import contextlib
import dataclasses
import json
import os
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from typing import Any

import ml_collections
import numpy as np

from ddiloco import _shipped
from ddiloco.config import Config, ConfigError, flags, resolver, values
from ddiloco.config.types import Exit
from ddiloco.live import activity as activity_lib
from ddiloco.live.children import PARENT_VARIABLE, STOP_S
from ddiloco.live.run import exchanges, stored_run
from ddiloco.live.run import workdir as workdir_lib
from ddiloco.report import folders, svg_charts
from ddiloco.report import run as run_lib
from ddiloco.report.tables import Tables, make_tables
from ddiloco.store import errors

_CONFIG_FILE = """\
import json
from ddiloco.config import from_dict

def get_config():
  return from_dict(json.loads({!r}))
"""
_LAST_LINES = 12  # of the child's messages, for an error
_POINTS_MAX = 60  # of a line in a chart
_REMEDY_IN_PYTHON = (
  "a new one: choose another --workdir",
  "a new one: choose another workdir, or pass overwrite=True",
)


@dataclasses.dataclass(frozen=True)
class LossCurve:
  """Losses against the tokens that all learners together had trained on.

  Its attributes `tokens` and `loss` are NumPy arrays.
  """

  tokens: np.ndarray
  loss: np.ndarray


@dataclasses.dataclass(frozen=True)
class Simulation:
  """The result of `simulate`.

  Attributes:
    summary: the contents of summary.json.
    heldout: the merged model's held-out loss at each evaluation. It is empty
      if the program's `evaluate` is missing or reports no "loss".
    training: each learner's training loss at each step, by learner number.
    workdir: where the run is kept; None if it was not kept.
    tables: the figures of each round, update and evaluation.
  """

  summary: dict[str, Any] = dataclasses.field(repr=False)
  heldout: LossCurve
  training: dict[int, LossCurve] = dataclasses.field(repr=False)
  workdir: pathlib.Path | None
  tables: Tables = dataclasses.field(repr=False)

  def _repr_svg_(self) -> str | None:
    """The chart that a notebook shows."""
    if self.heldout.loss.size:
      return _draw_losses({"merged model": self.heldout}, "held-out loss")
    curves = {f"learner {m}": x for m, x in self.training.items()}
    return _draw_losses(curves, "training loss")


def _draw_losses(curves: Mapping[str, LossCurve], title: str) -> str | None:
  """Returns an SVG chart of losses against tokens; None if there is no loss."""
  lines = {}
  for name, curve in curves.items():
    points = np.stack([curve.tokens, curve.loss], 1)[np.isfinite(curve.loss)]
    if count := len(points):
      shown = np.linspace(0, count - 1, min(count, _POINTS_MAX)).astype(int)
      lines[name] = points[shown].tolist()
  return svg_charts.draw_lines(lines, "tokens", title) if lines else None


def simulate(
  config: Config | ml_collections.ConfigDict | str | os.PathLike[str],
  *,
  workdir: str | os.PathLike[str] | None = None,
  seed: int = 0,
  quiet: bool = False,
  overwrite: bool = False,
) -> Simulation:
  """Trains a whole run in virtual time on the CPU, as `ddiloco simulate` does.

  The run takes place in a child process. So `simulate` works after you have
  used JAX, can be called any number of times, and gives the same bits as the
  command. Each call spends a few seconds on imports.

  Args:
    config: a `Config`, a `ConfigDict`, or what `--config` takes: the name of a
      shipped config, or a file. Its key `faults` holds the fault script.
    workdir: a directory that keeps the run, for its report and `load_params`.
      By default the run is deleted once its results are read.
    seed: the seed of the simulated timing. `config.seed` is that of the
      initial parameters and the data order.
    quiet: whether to leave out the progress lines on standard error.
    overwrite: whether to delete a simulated run that `workdir` holds, so that a
      notebook's cell can be run again. Files of your own stay.

  Raises:
    ConfigError: the config cannot work, or the workdir already holds a run, or
      files of your own that the run would replace.
    RuntimeError: the run failed; the message ends with its last output.
  """
  text = json.dumps(_checked(config).to_dict())
  with tempfile.TemporaryDirectory(prefix="ddiloco-") as scratch:
    file = pathlib.Path(scratch, "config.py")
    file.write_text(_CONFIG_FILE.format(text), encoding="utf-8")
    folder = pathlib.Path(scratch, "run") if workdir is None else workdir
    folders.refuse_remote(folder, "workdir")
    folder = pathlib.Path(folder).expanduser().absolute()
    if overwrite:
      _delete_simulated_run(folder)
    _run([f"--config={file}", f"--workdir={folder}", f"--seed={seed}"], quiet)
    return read_results(folder, kept=workdir is not None)


def _delete_simulated_run(workdir: pathlib.Path) -> None:
  """Raises `ConfigError` if the run was live, or is still being simulated."""
  if not (workdir / "exchange").is_dir():
    return
  with (
    workdir_lib.lock(workdir),
    contextlib.closing(exchanges.open_exchange(f"{workdir}/exchange")) as run,
  ):
    if not stored_run.has_run(run):
      return
    incarnations = run_lib.load(run, workdir).learners.values()
    if not incarnations or any(x.pid for own in incarnations for x in own):
      raise ConfigError(
        f"{workdir} holds a run that was not simulated, which overwrite=True "
        "does not delete. Choose another workdir."
      )
    folders.refuse_foreign(workdir)
    workdir_lib.check_run(workdir, run)
    shutil.rmtree(workdir / "exchange", ignore_errors=True)
    for role in "learner-*", "syncer*", "evaluator*":
      for path in workdir.glob(f"tensorboard/{role}/events.out.tfevents.*"):
        path.unlink()
    for name in folders.FILES:
      (workdir / name).unlink(missing_ok=True)


def _checked(config: object) -> Config:
  """The config as a `Config` that another process can use; `ConfigError`."""
  if isinstance(config, str | os.PathLike):
    _shipped.provide_experiments()
    config = flags.read(os.path.expanduser(config))
  if not isinstance(config, Config | ml_collections.ConfigDict):
    raise ConfigError(
      f"the config is a {type(config).__name__}. Pass a ddiloco.Config, an "
      'ml_collections.ConfigDict, or a name such as "quickstart".'
    )
  checked = resolver.resolve(flags.collect(config), derives_again=True)
  for key, value in values.named_functions(checked).items():
    if value.startswith("__main__:"):
      raise ConfigError(
        f"{key} = {value!r}, but the simulation runs in another process, which "
        "cannot see what a notebook or script defines. Move the function to a "
        "module (%%writefile my_module.py in a notebook) and name that."
      )
  return checked


def _environment() -> dict[str, str]:
  """The child's environment: the caller's modules, and CPU devices."""
  devices = r"--xla_force_host_platform_device_count=\S*"
  return os.environ | {
    "JAX_PLATFORMS": "cpu",  # the caller may hold the accelerators
    "XLA_FLAGS": re.sub(devices, "", os.environ.get("XLA_FLAGS", "")),
    "PYTHONIOENCODING": "utf-8",
    # A notebook's kernel makes its children take a pipe for a terminal.
    "FORCE_COLOR": "",
    "TTY_COMPATIBLE": "0",
    **_shipped.user_path(),
    PARENT_VARIABLE: str(os.getpid()),
  }


def _run(arguments: list[str], quiet: bool) -> None:
  """Runs the command to its end; raises what `simulate` documents."""
  module = _shipped.command_module("simulate")
  last: collections.deque[str] = collections.deque(maxlen=_LAST_LINES)
  with subprocess.Popen(
    [*_shipped.python(), "-m", module, *arguments],
    stdin=subprocess.DEVNULL,
    stdout=subprocess.DEVNULL,  # the summary, which is returned instead
    stderr=subprocess.PIPE,
    env=_environment(),
    encoding="utf-8",
    errors="replace",
  ) as child:
    try:
      for line in child.stderr or ():
        last.append(line)
        if not quiet:
          sys.stderr.write(line)  # a notebook shows this, not the descriptor
    except BaseException:
      _stop(child)
      raise
  words = "".join(last).strip()
  if child.returncode == Exit.USER_ERROR or words.endswith(errors.ADVICE):
    message = re.split(r"^error: ", words, flags=re.MULTILINE)[-1]
    raise ConfigError(message.replace(*_REMEDY_IN_PYTHON))
  if child.returncode:
    raise RuntimeError(
      f"the simulation ended with exit code {child.returncode}:\n{words}"
    )


def _stop(child: subprocess.Popen[str]) -> None:
  """Lets the child save its work, until it is idle or interrupted again."""
  child.terminate()
  try:
    activity, idle = (
      activity_lib.Meter(child.pid, STOP_S),
      activity_lib.Patience(),
    )
    is_blind = (
      not activity_lib.is_available()
    )  # Without /proc, it would look idle.
    while idle.look(progressed=is_blind or activity.is_active()) <= STOP_S:
      with contextlib.suppress(subprocess.TimeoutExpired):
        child.communicate(timeout=1.0)
        return
  finally:
    if child.poll() is None:
      child.kill()
      sys.stderr.write("The simulation was killed, and may not be saved.\n")
    child.wait()


def read_results(workdir: pathlib.Path, *, kept: bool) -> Simulation:
  """The results of the finished run in a workdir."""
  summary = json.loads((workdir / "summary.json").read_text(encoding="utf-8"))
  url = workdir_lib.exchange_url(workdir, "")
  with contextlib.closing(exchanges.open_exchange(url)) as exchange:
    run = run_lib.load(exchange, workdir)
  heldout = LossCurve(
    np.array([point["tokens"] for point in run.evaluations], np.int64),
    np.array([point["loss"] for point in run.evaluations], np.float64),
  )
  if not kept:
    summary["report"] = None
  return Simulation(
    summary=summary,
    heldout=heldout,
    training=_training(run),
    workdir=workdir if kept else None,
    tables=make_tables(run),
  )


def _training(run: run_lib.Run) -> dict[int, LossCurve]:
  """Each learner's losses over all its restarts."""
  incarnations = [role for own in run.learners.values() for role in own]
  end_ns = np.concatenate([role.end_ns for role in incarnations])
  order = np.argsort(end_ns, kind="stable")
  total = np.cumsum(
    np.concatenate([role.tokens for role in incarnations])[order]
  )
  losses = np.concatenate([role.losses for role in incarnations])[order]
  owners = np.repeat(
    [x.learner for x in incarnations], [x.steps for x in incarnations]
  )[order]
  return {
    learner: LossCurve(total[owners == learner], losses[owners == learner])
    for learner in sorted(run.learners)
  }
