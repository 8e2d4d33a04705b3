"""Makes runs as tasks of a Ray cluster, which places and retries them."""

import collections
import contextlib
import importlib
import json
import logging
import pathlib
import shutil
import sys
from collections.abc import Mapping, Sequence
from typing import Any, TypeAlias

import msgspec
import ray
from ray.util.queue import Queue
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from ddiloco.config import ConfigError
from ddiloco.live._launcher import simulation_devices

from . import datasets, outputs, ray_task, shipping
from .orders import Ended, Order, Pace, RejectedInput
from .remote_job import Verdict
from .shipping import Parcel

_Task: TypeAlias = "ray.ObjectRef[tuple[bytes, Parcel]]"
# Nodes find the module under this name, however this process has imported it.
_TASK_MODULE = "ddiloco._experiments._jobs.ray_task"
_RETRIES = 3  # of a run whose node or process was lost
_CANCEL_S = 5.0  # for tasks to delete their files
_CPU = "CPU"


def choose_resources(
  nodes: Sequence[Mapping[str, float]], devices: int
) -> dict[str, int]:
  """What each run takes: a core, and accelerators if some node has enough."""
  for resource, kind in ray_task.KINDS.items():
    share = simulation_devices.count_share(kind, devices)
    if any(node.get(resource, 0) >= share for node in nodes):
      return {_CPU: 1, resource: share}
  return {_CPU: 1}


def _list_nodes() -> list[Mapping[str, float]]:
  """The resources of each live node."""
  return [node["Resources"] for node in ray.nodes() if node["Alive"]]


def _connect(address: str) -> None:
  if ray.is_initialized():  # by earlier runs of this study
    return
  try:
    ray.init(address=address, log_to_driver=False, logging_level=logging.ERROR)
  except (ConnectionError, ValueError) as error:
    raise ConfigError(
      f"--ray={address}: no Ray cluster answers there "
      f"({str(error).splitlines()[0]}). Start one with: ray start --head"
    ) from error


class RayCluster:
  """An executor; see `orders.Executor`."""

  def __init__(
    self,
    orders: Sequence[Order],
    folder: pathlib.Path,
    place: pathlib.Path,
    jobs: int,
    address: str,
  ) -> None:
    """Connects, or raises `ConfigError`. Unless 0, `jobs` limits the tasks."""
    _connect(address)
    self._folder, self._place = folder, place
    self._jobs = jobs or len(orders)
    self._unsent = collections.deque(orders)
    self._open: dict[_Task, str] = {}  # the runs' names
    self._begun: set[str] = set()
    self._parcels: dict[str, ray.ObjectRef[Parcel]] = {}  # by path
    self._is_stranded = False  # whether no node can take a run
    self._needs = {_CPU: 1}
    trains = any(order.trains for order in orders)
    if trains and not simulation_devices.is_cpu_chosen():
      devices = max(order.devices for order in orders)
      self._needs = choose_resources(_list_nodes(), devices)
    here = ray.get_runtime_context().get_node_id()
    # The queue must outlive other nodes. With a soft affinity, Ray would place
    # an actor that needs no resources at random.
    beside = NodeAffinitySchedulingStrategy(here, soft=False)
    self._news = Queue(
      2 * (1 + _RETRIES) * len(orders),
      actor_options={"num_cpus": 0, "scheduling_strategy": beside},
    )

  def describe(self) -> str:
    what = [f"{n} {name}" for name, n in self._needs.items()]
    return (
      f"Using a Ray cluster of {len(_list_nodes())} node(s): "
      f"{self.count_slots()} run(s) at a time, each on {' and '.join(what)}."
    )

  def count_slots(self) -> int:
    slots = sum(
      min(node.get(name, 0) // amount for name, amount in self._needs.items())
      for node in _list_nodes()
    )
    return min(int(slots), self._jobs)

  def start(self) -> None:
    while self._unsent and len(self._open) < self._jobs:
      self._submit(self._unsent.popleft())

  def wait(self) -> list[Pace | Ended]:
    done, _ = ray.wait(list(self._open), timeout=1.0)
    events: list[Pace | Ended] = [*self._read_news()]
    for task in done:
      name = self._open.pop(task)
      events.append(Ended(name, self._receive(task, name)))
    self.start()
    was_stranded, self._is_stranded = self._is_stranded, not self.count_slots()
    if self._is_stranded and not was_stranded:
      _say("No node can take a run. Waiting for one to join the cluster.")
    return events

  def finish(self) -> None:
    self._unsent.clear()
    try:
      if self._open:
        self._read_news()
        self._cancel(
          [x for x in self._open if self._open[x] not in self._begun]
        )
      while self._open and not self._is_stranded:
        self.wait()
    finally:
      self.abort()
      self._news.shutdown(force=True)

  def abort(self) -> None:
    self._cancel(list(self._open))

  def _cancel(self, tasks: list[_Task]) -> None:
    for task in tasks:
      ray.cancel(task)
      del self._open[task]
    if tasks:
      count = len(tasks)
      ray.wait(tasks, num_returns=count, timeout=_CANCEL_S, fetch_local=False)

  def _submit(self, order: Order) -> None:
    workdir = self._place / order.name
    shipment, paths = shipping.describe(order, self._folder, workdir)
    if order.then:  # Another study may have made the first stage.
      finished = outputs.find_finished(self._folder)
      if first := finished.get((order.first_key, order.seed)):
        paths.append(str(first))
    for path in paths:
      if path not in self._parcels:
        self._parcels[path] = ray.put(shipping.pack(path))
    needs = dict(self._needs)
    options: dict[str, Any] = {
      "num_cpus": needs.pop(_CPU),
      "num_gpus": needs.pop("GPU", 0),
      "resources": needs,
      "max_retries": _RETRIES,
      "retry_exceptions": [ChildProcessError],
    }
    function = ray.remote(**options)(importlib.import_module(_TASK_MODULE).run)
    parcels = [self._parcels[path] for path in paths]
    task = function.remote(msgspec.json.encode(shipment), parcels, self._news)
    self._open[task] = order.name

  def _read_news(self) -> list[Pace]:
    """Notes which runs have begun, and returns the paces that have come."""
    messages, paces = [], []
    with contextlib.suppress(ray.exceptions.RayError):  # Runs do not need it.
      messages = self._news.get_nowait_batch(self._news.qsize())
    for message in messages:
      news = msgspec.json.decode(message, type=str | Pace)
      if isinstance(news, Pace):
        paces.append(news)
      elif news in self._begun:
        _say(f"{news} has lost its node or its process, and begins again.")
      else:
        self._begun.add(news)
    return paces

  def _receive(self, task: _Task, name: str) -> pathlib.Path | Exception:
    """Stores the files of a task that has ended; its workdir, or its error."""
    try:
      text, files = ray.get(task)
    except ray.exceptions.RayError as error:
      cause = getattr(error, "cause", error)
      return RuntimeError(
        f"run {name} could not be made on the cluster: {cause}\nEvery node "
        "needs the same ddiloco, and enough memory for its runs (lower --jobs)."
      )
    verdict = msgspec.json.decode(text, type=Verdict)
    if not verdict.error:
      read = json.loads(files[outputs.FACTS].tobytes())["datasets"]
      if conflict := datasets.find_conflict(self._folder, read):
        return RejectedInput(f"run {name} is not kept: {conflict}")
    workdir = self._place / name
    shutil.rmtree(workdir, ignore_errors=True)
    try:
      shipping.unpack(files, workdir)
    except OSError as error:
      path = outputs.find_full_disk(error, workdir)
      return RuntimeError(outputs.describe_full_disk(path)) if path else error
    if verdict.error:
      kind = RejectedInput if verdict.is_rejected else RuntimeError
      return kind(verdict.error)
    return workdir


def _say(line: str) -> None:
  print(line, file=sys.stderr, flush=True)
