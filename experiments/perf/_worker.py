"""A process that runs the jobs of the benchmark `accelerator`, one at a time.

It keeps its imports and its compiled steps from one job to the next. It reads a
`Job` as JSON from each line of its input, and writes the result into the job's
folder. An error or the end of its input ends it.
"""

import contextlib
import gc
import os
import pathlib
import pkgutil
import queue
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Mapping

import msgspec

from experiments.perf._baseline import ROOT
from experiments.perf._meter import Finished, Job, Meter

KINDS = {
  "built-in": "_jax_learners:train_built_in",
  "jax": "_jax_learners:train_loop",
  "torch": "_torch_learners:train_loop",
  "transformers": "_torch_learners:train_with_trainer",
  "keras": "_keras_learner:fit",
}
_OTHER_JOBS = {
  "built-in peers": "_jax_learners:train_built_in_peers",
  "loop peers": "_jax_learners:train_loop_peers",
  "jax pause": "_pauses:measure_jax",
  "torch pause": "_pauses:measure_torch",
}
_RESULT = "result.json"
_POLL_S = 0.1
_LOG_LINES = 30


class JobError(Exception):
  """A job has failed, or has not ended in time."""


class Worker:
  """Starts the process when it is needed, and again after a failure."""

  def __init__(
    self, log: pathlib.Path, variables: Mapping[str, str], checkout: str = ""
  ) -> None:
    """`checkout` has the ddiloco to use instead of this one."""
    self._log, self._checkout = log, checkout or str(ROOT)
    paths = [self._checkout, *filter(None, [os.environ.get("PYTHONPATH")])]
    self.variables = {**variables, "PYTHONPATH": os.pathsep.join(paths)}
    self._process: subprocess.Popen[bytes] | None = None

  def submit(self, job: Job) -> None:
    """Begins a job."""
    if self._process is None:
      with self._log.open("w") as log:
        self._process = subprocess.Popen(
          [sys.executable, "-m", "experiments.perf._worker", self._checkout],
          stdin=subprocess.PIPE,
          stdout=log,
          stderr=log,
          bufsize=0,
          cwd=ROOT,
          env=os.environ | self.variables,
          process_group=0,
        )
    assert self._process.stdin is not None
    with contextlib.suppress(BrokenPipeError):  # `check` reports it.
      self._process.stdin.write(msgspec.json.encode(job) + b"\n")

  def check(self) -> None:
    """Raises `JobError` if the process has ended."""
    if self._process is not None and self._process.poll() is not None:
      raise self._fail(f"exit code {self._process.returncode}")

  def await_result[T](
    self, job: Job, kind: type[T], end_s: float, *others: Worker
  ) -> T:
    """Returns a job's result, unless this or another worker fails first."""
    path = pathlib.Path(job.folder, _RESULT)
    while not path.exists():
      for worker in self, *others:
        worker.check()
      if time.monotonic() > end_s:
        raise self._fail("out of time")
      time.sleep(_POLL_S)
    return msgspec.json.decode(path.read_bytes(), type=kind)

  def _fail(self, cause: str) -> JobError:
    self.close()
    lines = self._log.read_text(errors="replace").splitlines()[-_LOG_LINES:]
    print(f"{self._log.stem}: {cause}", *lines, sep="\n  ", file=sys.stderr)
    return JobError(cause)

  def close(self) -> None:
    """Kills the process and its syncer."""
    if self._process is not None:
      with contextlib.suppress(ProcessLookupError):
        os.killpg(self._process.pid, signal.SIGKILL)
      self._process.communicate()
    self._process = None


def _run(job: Job) -> None:
  name = (KINDS | _OTHER_JOBS)[job.kind]
  function, meter = pkgutil.resolve_name(f"experiments.perf.{name}"), Meter(job)
  try:
    result = function(job, meter)
  except Finished:
    result = meter.marks
  if job.learner == 0:
    partial = pathlib.Path(job.folder, f".{_RESULT}")
    partial.write_bytes(msgspec.json.encode(result))
    partial.replace(partial.with_name(_RESULT))


def _read_jobs(jobs: queue.Queue[str]) -> None:
  for line in sys.stdin:
    jobs.put(line)
  os.killpg(os.getpid(), signal.SIGKILL)  # The benchmark has been killed.


def _main(checkout: str) -> None:
  sys.path.insert(0, checkout)
  jobs: queue.Queue[str] = queue.Queue(1)
  threading.Thread(target=_read_jobs, args=[jobs], daemon=True).start()
  try:
    while True:
      _run(msgspec.json.decode(jobs.get(), type=Job))
      gc.collect()  # The next job needs the memory of this one's arrays.
  except Exception as error:  # noqa: BLE001
    sys.excepthook(type(error), error, error.__traceback__)
    os._exit(1)  # A failed learner's threads could keep the process alive.


if __name__ == "__main__":
  _main(sys.argv[1])
