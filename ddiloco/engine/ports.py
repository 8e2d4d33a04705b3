"""What the engine needs from the outside world: an exchange and a program.

A *job* is a generator that yields requests and returns one machine event.
Whoever drives the engine decides when each request happens: threads in a live
run, a virtual clock in a simulation. Jobs never touch a clock, a thread or a
store themselves. A job that has to go on in another lane returns the `Work` to
do there instead.

What commands start yields `Call`, `Together`, `Ready` and `Pause`. The life of
a role is a job too (`actor`), and also yields `Await`, `Tell`, `Beside` and
`Overlap`. A command's job may `Tell` only `Work`.
"""

from collections.abc import Callable, Generator, Mapping, Sequence
from typing import Any, Literal, Protocol, TypeVar

from ddiloco.engine.overlap import Overlap
from ddiloco.protocol.wire import Frozen
from ddiloco.store.interface import Exchange, ExchangeError

State = Any  # The program's whole training state, any pytree.
Params = Any  # A pytree of f32 device arrays.
Batch = Any


class Call(Frozen):
  """A request of a job: one operation of the exchange.

  The driver sends back the method's result, or throws `ExchangeError`. The
  life is worth nothing without a `vital` one: a driver may go on trying it,
  for as long as the store is away, until the life is asked to stop.
  A simulation times a call that is `aside` without moving any other event.
  """

  method: Literal[
    "put",
    "put_if_absent",
    "compare_and_swap",
    "get",
    "list",
    "delete",
    "delete_prefix",
  ]
  args: tuple[Any, ...]
  durable: bool = False
  vital: bool = False
  aside: bool = False

  def on(self, exchange: Exchange) -> Any:
    """Performs the operation."""
    options = {"durable": True} if self.durable else {}
    return getattr(exchange, self.method)(*self.args, **options)


class Together(Frozen):
  """A request of a job: operations side by side, in the time of one.

  The answer is the tuple of their results. If one fails, its `ExchangeError`
  is thrown once all have ended.
  """

  calls: tuple[Call, ...]

  def on(self, exchange: Exchange) -> tuple[Any, ...]:
    """Performs the operations one after the other."""
    return tuple(call.on(exchange) for call in self.calls)


class Ready(Frozen):
  """A request of a job: wait until these device arrays are computed."""

  arrays: Any


class Pause(Frozen):
  """A request of a job: go on after so long. The answer is the clock's ns."""

  wait_ns: int


class Await(Frozen):
  """A request of a life: go on when it is worth looking again.

  That is when `key` is written (of a folder, which ends with a slash: anything
  in it; None: when the machine has taken in an event), or a little later, or
  after `wait_ns` at the latest. The answer is the clock's ns. Who has to poll
  for the key may look seldom until that clock shows `due_ns`.
  """

  key: str | None
  wait_ns: int
  due_ns: int = 0


class Tell(Frozen, gc=True):
  """A request of a life: go on once the machine has taken in this event.

  If the event is `Work` for a lane: once it is queued there.
  """

  event: Any


class Beside(Frozen, gc=True):
  """A request of a life: run another job beside this one, while it lasts."""

  job: "Job"


class StepResult(Frozen):
  """A dispatched inner step."""

  metrics: Mapping[str, Any]  # device scalars
  tokens: int
  samples: int


# A generator has one type for all replies, so a bare `yield` is untyped. The
# functions of `jobs` give each operation's reply its own type.
_Result = TypeVar("_Result")
Job = Generator[
  Call | Together | Ready | Pause | Await | Tell | Beside | Overlap,
  Any,
  _Result,
]


def drive(job: Job, answer: Callable[[Any], Any]) -> Any:
  """The result of a job whose requests `answer` answers, one by one."""
  try:
    request = next(job)
    while True:
      try:
        reply = answer(request)
      except ExchangeError as error:
        request = job.throw(error)
      else:
        request = job.send(reply)
  except StopIteration as stop:
    return stop.value


def side_by_side(jobs: Sequence[Job]) -> Job:
  """Runs jobs that only ask for operations; the tuple of their results.

  What each of them asks for next goes to the exchange together.
  """
  results: list[Any] = [None] * len(jobs)
  answers: dict[int, Any] = dict.fromkeys(range(len(jobs)))
  while answers:
    calls = {}
    for i, answer in answers.items():
      try:
        calls[i] = jobs[i].send(answer)
      except StopIteration as stop:
        results[i] = stop.value
    replies = (yield Together(tuple(calls.values()))) if calls else ()
    answers = dict(zip(calls, replies, strict=True))
  return tuple(results)


def run_calls(job: Job, exchange: Exchange) -> Any:
  """The result of a job that requests nothing but operations."""
  return drive(job, lambda call: call.on(exchange))


class Program(Protocol):
  """A model with its optimizer and data, whose training loop ddiloco runs.

  It chooses its own devices, and the keys of `model` and most keys of `inner`
  and `data` apply only if it reads them. Its attribute `samples_per_step` is
  the number of samples that `batch` is asked for. These members are optional:

  - `evaluate(params)` returns a dict of numbers. The report plots its "loss".
  - `check()` raises `ConfigError` before a run is created.
  - `abstract_params()` returns the parameters' `jax.ShapeDtypeStruct`s, so that
    tools need not allocate the model.
  - `initial_pieces(pieces)`, with `abstract_params()`, draws the initial
    parameters piece by piece, so that no syncer holds the whole model.
  - `reads_init = True` declares that `init()` loads `config.init.path`, which
    is refused otherwise. Add `pieces_read_init = True` if `initial_pieces`
    loads it too.
  - `steer(config)` takes a changed learning rate, schedule or data mixture.
  - `overwritten(state, pieces)` adjusts the optimizer's state after a commit,
    if `inner.on_overwrite` is not `keep`.
  - `gradient_squares(state)` returns running averages of the squared gradients
    in a tree like the parameters, for the merge. Optax's optimizers do not need
    it. It is called for every update, so return arrays that the state holds.
  - `sample(params, prompts, *, tokens, temperature, seed)` returns a
    continuation of each prompt for `ddiloco sample`.
  - `lower()` returns the jitted step, lowered for `jax.ShapeDtypeStruct`s with
    the shardings of its real arguments. A learner calls it in another thread,
    to compile while it downloads the model.
  - `flops_per_sample()`, with `lower()`, lets `ddiloco compile` compile the
    step. `build` must then accept `devices`. If it also accepts `abstract`,
    `ddiloco plan` can build the program without any device.
  - `lower_init()` and `lower_evaluation()` give `ddiloco compile` further
    programs, as a dict of `jax.stages.Lowered` by name.
  """

  samples_per_step: int  # what `batch` is asked for, by this learner

  def init(self) -> State:
    """The training state: any pytree of arrays, the same in every process."""

  def params(self, state: State) -> Params:
    """The parameters to merge: a pytree of float32 `jax.Array`s.

    They may be sharded. Arrays that `sync.frozen` names may have any type.
    """

  def with_params(self, state: State, params: Params) -> State:
    """The state with these parameters and everything else unchanged."""

  def batch(self, first_sample: int, count: int) -> Batch:
    """This learner's batch.

    It must depend only on the seed, the learner and its arguments, because
    restarts and replays ask for batches by position.
    """

  def tokens(self, batch: Batch) -> int:
    """The number of tokens trained on, which weights the learner's updates."""

  def step(
    self, state: State, batch: Batch, clock: int
  ) -> tuple[State, dict[str, Any]]:
    """Returns the new state and a dict of scalar metrics that includes "loss".

    It may donate `state`. `clock` is the whole run's token count, or the round
    if `inner.clock` is `round`; use it for your schedule. From 2^31 on, a
    jitted function receives it as a float, as it does `Island.tokens`.

    A live learner may call `step` before the previous step's metrics are ready,
    and reads them in another thread.
    """
