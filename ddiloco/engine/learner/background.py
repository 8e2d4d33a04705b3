"""Keeps the arithmetic for in-place leaves out of the training thread.

Such leaves, as in PyTorch, may lie on a device that JAX does not know, so the
learner computes on the host. The training thread only starts copies of the due
fragment, and an addition:

- A worker encodes the update from a copy.
- The download thread computes what a version changes in the parameters. That
  does not depend on their values; see `kernels.change_finder`.
- Leaves of a narrower type than f32 round the sum. The worker finds their next
  origin from copies that are taken before and after the addition.

Each job gets the fragment's state as it was when the job was submitted, and no
program donates that state. So the results do not depend on the threads' timing.
The state machine bounds the worker's queue, because an upload or a download
ends only after the jobs that it needs.

The loop still waits in its first steps, when a version overwrites its work,
with `sync.correction` or `sync.eager`, for master weights on the host, and on
other devices than CUDA. It also waits now and then to confirm a bound or a
mask, and to store over 64 MiB of changed buffers.

A version may be applied a step late. The study `late_versions` finds that a
whole step costs 0.3% of the loss on 18 drawn scripts, with a 95% interval of
-0.5% to 1.1%. So a small cost is neither shown nor ruled out.
"""

import dataclasses
import functools
from collections.abc import Callable, MutableSequence, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import NamedTuple, Protocol, cast, overload

import jax
import numpy as np

from ddiloco.algo import codecs
from ddiloco.algo.coders import Array
from ddiloco.config import Config
from ddiloco.engine.arrays import jax_settings
from ddiloco.engine.arrays.state_bytes import Encoded
from ddiloco.engine.learner import kernels
from ddiloco.engine.learner.applying import VersionApplier
from ddiloco.engine.learner.encoding import UpdateEncoder
from ddiloco.engine.learner.fragment_state import Fragment, Version, get_origin
from ddiloco.engine.learner.kernels import Pieces, Reuse
from ddiloco.engine.learner.trainer import Trainer
from ddiloco.engine.loading import Model
from ddiloco.protocol.learner_types import ApplyFragments, Encode

Leaves = Sequence[jax.Array]  # They stand in for arrays in the interfaces.
Addition = Callable[[Leaves], None]


class InPlaceTrainer(Trainer, Protocol):
  """A trainer whose leaves are changed in place."""

  def copy_out(self, p: int, leaves: Leaves) -> Sequence[jax.Array]:
    """Begins to copy what `take_narrow` returns. Reading the result waits."""

  def copy_changed(self, p: int, leaves: Leaves) -> Sequence[jax.Array]:
    """The same, with the changes of the `edit` that is under way."""

  def stage(self, p: int, change: Pieces) -> Addition:
    """Returns what adds a change to fragment p, without waiting for it."""


class LatePieces(Sequence[jax.Array]):
  """A fragment's arrays, for which the first reader may have to wait."""

  def __init__(self, count: int, wait: Callable[[], Pieces]) -> None:
    """Takes a function that any thread may call, also more than once."""
    self._count, self._wait = count, wait

  def __len__(self) -> int:
    """Does not wait."""
    return self._count

  @overload
  def __getitem__(self, index: int) -> jax.Array: ...

  @overload
  def __getitem__(self, index: slice) -> Pieces: ...

  def __getitem__(self, index: int | slice) -> jax.Array | Pieces:
    """Waits for all arrays."""
    return self._wait()[index]


class _LateArray:
  """One of a job's results. Like a dispatched array, it can be waited for."""

  def __init__(self, results: Future[Pieces], index: int) -> None:
    self._results, self._index = results, index

  def block_until_ready(self) -> jax.Array:
    return self._results.result()[self._index]

  def __array__(
    self, dtype: np.dtype | None = None, copy: bool | None = None
  ) -> np.ndarray:
    return np.array(self.block_until_ready(), dtype)

  def __float__(self) -> float:
    return float(self.block_until_ready())


class Worker:
  """One thread, with the settings of the learner's other threads."""

  def __init__(self) -> None:
    """The thread starts with the first job."""
    self._pool = ThreadPoolExecutor(1, "arithmetic")
    self._threads = jax_settings.Threads()

  def submit(self, job: Callable[[], Pieces]) -> Future[Pieces]:
    """Queues a job, which is done when its arrays are computed."""
    return self._pool.submit(
      self._threads.wrap(lambda: jax.block_until_ready(job()))
    )

  def close(self) -> None:
    """Drops the queued jobs. It does not wait for a device that has failed."""
    self._pool.shutdown(wait=False, cancel_futures=True)


class BackgroundEncoder(UpdateEncoder):
  """An update has its payloads and residuals once its norms are ready."""

  _params: InPlaceTrainer

  def __init__(
    self,
    config: Config,
    model: Model,
    params: Trainer,
    fragments: Sequence[Fragment],
    worker: Worker,
  ) -> None:
    """See `UpdateEncoder`."""
    super().__init__(config, model, params, fragments)
    self._worker = worker

  def _start_encoding(
    self, p: int, leaves: Leaves, command: Encode, encoded: Encoded
  ) -> tuple[Array, jax.Array]:
    fragment = dataclasses.replace(self._fragments[p])
    trained = self._params.copy_out(p, leaves)

    def encode() -> Pieces:
      which = command.round, command.attempt
      results = self._encode_pieces(p, fragment, tuple(trained), leaves, *which)
      encoded.payloads[p], encoded.residuals[p], norms, error = (
        jax.block_until_ready(results)
      )
      return norms, error

    results = self._worker.submit(encode)
    norms, error = (cast(jax.Array, _LateArray(results, i)) for i in range(2))
    return norms, error

  def _await(self, encoded: Encoded) -> Encoded:
    jax.block_until_ready(encoded.norms)
    return encoded

  def _make_room(self) -> None:
    """Does nothing, because the payloads are in the host's memory."""


class _Change(NamedTuple):
  """What a version adds to the leaves, and what that was computed from."""

  add: Addition
  before: Fragment
  update: codecs.Payload | None
  dtypes: Sequence[np.dtype]


class AdditiveApplier(VersionApplier):
  """Adds a change to the leaves, unless the version overwrites them."""

  _params: InPlaceTrainer

  def __init__(
    self,
    config: Config,
    model: Model,
    params: Trainer,
    fragments: Sequence[Fragment],
    encoder: UpdateEncoder,
    worker: Worker,
  ) -> None:
    """See `VersionApplier`."""
    super().__init__(config, model, params, fragments, encoder)
    self._worker = worker

  def _prepare(self, p: int, version: Version) -> Version:
    """Expects that the version will be the fragment's next one."""
    if not self._keeps:
      return cast(Version, jax.block_until_ready(version))
    update = self._encoder.find_merged(p)
    return version._replace(change=self._compute_change(p, version, update))

  def _compute_change(
    self, p: int, version: Version, update: codecs.Payload | None
  ) -> _Change:
    params, before = self._params, dataclasses.replace(self._fragments[p])
    dtypes = params.list_dtypes(p)
    change = kernels.change_finder(self._up, params.get_shardings(p))(
      version.anchors,
      get_origin(before, p, params, params.read()),
      tuple(np.zeros((), x) for x in self._packing.list_dtypes(p, dtypes)),
      *self._place_update(p, update),
    )
    # The downloads would refer to this change, and keep it from being freed.
    before.downloads, before.held = {}, None
    return _Change(params.stage(p, change), before, update, dtypes)

  def _keep_work(
    self,
    p: int,
    command: ApplyFragments,
    version: Version,
    update: codecs.Payload | None,
    leaves: MutableSequence[jax.Array],
  ) -> Pieces | None:
    params, change = self._params, version.change
    if not (isinstance(change, _Change) and self._is_valid(p, change, update)):
      change = self._compute_change(p, version, update)
    own = params.copy_out(p, leaves)
    change.add(leaves)
    if kernels.choose_reuse(change.dtypes) is not Reuse.ORIGIN:
      return None
    inputs = change.before, version.anchors, update, own
    rounded = params.copy_changed(p, leaves)
    job = functools.partial(self._compute_origin, p, *inputs, rounded)
    return cast(Pieces, LatePieces(len(own), self._worker.submit(job).result))

  def _is_valid(
    self, p: int, change: _Change, update: codecs.Payload | None
  ) -> bool:
    """Whether no other version, merge or cast has come since its download."""
    fragment = self._fragments[p]
    return (
      change.before.anchors is fragment.anchors
      and change.before.origin is fragment.origin
      and change.update is update
      and change.dtypes == self._params.list_dtypes(p)
    )

  def _compute_origin(
    self,
    p: int,
    before: Fragment,
    version: Pieces,
    update: codecs.Payload | None,
    own: Sequence[jax.Array],
    rounded: Sequence[jax.Array],
  ) -> Pieces:
    params, where = self._params, self._params.get_shardings(p)
    origin = get_origin(before, p, params, params.read())
    exact = kernels.rebaser(self._up, Reuse.NOTHING, where)(
      version, origin, tuple(own), *self._place_update(p, update)
    )
    found: Pieces = kernels.origin_finder(where)(version, exact, tuple(rounded))
    return found

  def _warm_up_keeping(
    self, p: int, leaves: MutableSequence[jax.Array]
  ) -> None:
    anchors = self._fragments[p].anchors
    change = self._compute_change(p, Version(None, anchors), None)
    if kernels.choose_reuse(change.dtypes) is Reuse.ORIGIN:
      own = self._params.copy_out(p, leaves)
      origin = self._compute_origin(p, change.before, anchors, None, own, own)
      jax.block_until_ready(origin)
