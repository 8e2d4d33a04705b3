"""The page of metrics.

The names of the engine's metrics are read from its source, and each must be
described here. Those of the built-in model are checked by a test that trains.
"""

import inspect
import re

from ddiloco.engine import telemetry
from ddiloco.protocol import figures
from docs._reference import markdown

_INTRODUCTION = """\
# Metrics

Each process writes these numbers to `tensorboard/` in its workdir, and passes
them to a [receiver of your own](../how-to/extending.md#a-receiver-of-metrics).
[`ddiloco.load_tables`](api.md#load_tables) reads the figures of the updates as
tables. Times are in milliseconds."""

_STEPS = {
  "time/step_ms": "the moving average of its step time",
  "time/tokens_per_s": "the step's tokens divided by that time",
  "time/exchange_ms": "the time that synchronization took before the step",
  "time/transition_ms": "the time that its state machine took for the event",
  "time/mfu": "model FLOPs utilization, if the device's peak is known",
}
_TRAINING = {
  "train/loss": "the training loss, in nats per token",
  "train/learning_rate": "the inner learning rate",
  "train/grad_norm": "the norm of the gradient, before clipping",
  "train/skipped_nonfinite": "1 if a non-finite loss or gradient was skipped",
  "train/skipped_spike": "1 if a spike of the gradient's norm was skipped",
  "train/skipped_nonfinite_total": "non-finite steps since the learner's start",
  "train/skipped_spike_total": "spikes since the learner's start",
  "train/balance_loss": "with experts: the loss that balances their load",
  "train/router_z_loss": "with experts: the loss on the router's logits",
  "train/dropped_share": "with experts: the share of choices beyond capacity",
  "train/load_entropy": "with experts: their load's entropy; 1 is an even load",
}
_COMMITS = {
  "exchange/counted": "1 if the round has merged this learner's update, else 0",
  "exchange/fetch_ms": "the moving average of its download time",
}
_ROUNDS = {
  "round/participants": "the number of merged updates",
  "round/live": "the number of live learners",
  "round/tokens": "the tokens that all learners have trained on",
  "round/grace_ms": "the length of the grace window",
  "round/merged_norm": "the norm of the merge, before the spectral step",
  "round/outer_step_norm": "the norm of the new minus the old parameters",
  "time/quorum_ms": "xi_quorum, the moving average of the wait for a quorum",
  "time/sync_ms": "xi_sync, the moving average of merging and downloading",
  "time/step_ms": "xi_step, the step time of the fastest live learner",
  "time/transition_ms": "the time that its state machine took for the event",
  "update_norm/learner-N": "the norm of its merged, or last refused, update",
  "update_cosine/learner-N": "the cosine of its update with the merge",
  "updates_refused/learner-N": "the number of its updates that were refused",
  "loss/learner-N": "its mean training loss, if its program reports one",
  "gradient_norm/learner-N": "its mean gradient norm, likewise",
  "compression_error/learner-N": (
    "the norm of what the codec left out, divided by the update's norm"
  ),
}
_REPORTED = {
  "outer/momentum": "the adaptive step's momentum, as the mean of the tensors",
  "outer/scale": "its factor on the merged update, as the mean of the tensors",
  "outer/NAME": "a figure that your outer optimizer reports",
  "merge/NAME": "a figure that your merge rule reports",
  "weights/NAME": "a figure that your merge weights report",
}
_EVALUATIONS = {
  "heldout/loss": "the held-out loss; for the built-in model, in nats per byte",
  "heldout/bits_per_byte": "the same in bits",
  "heldout/loss_per_token": "the same in nats per token, like a training loss",
  "heldout/bytes_estimated": (
    "1 if `loss` and `bits_per_byte` are "
    "[estimates](../how-to/own-data.md#choose-a-tokenizer); otherwise absent"
  ),
  "heldout/accuracy": "with images: the share of exact answers",
  "heldout/load_entropy": "with experts: the entropy of their load",
}
_COUNTERS = {
  "tokens": "a learner's own tokens, or for the syncer those of the whole run",
  "round": "the newest round that the process has seen",
}
_SECTIONS = (
  (
    "A learner's steps",
    "These are written every ten steps, against the learner's own tokens. The "
    "names in `train/` are those of the built-in model. Your own program or "
    "loop has the names that its step reports.",
    _TRAINING | _STEPS,
  ),
  (
    "A learner's commits",
    "These are written for each commit that it sees, against the round.",
    _COMMITS,
  ),
  (
    "The syncer's rounds",
    "These are written for each commit, against the round. Further shards are "
    "called `syncer-1` and so on. [The protocol](../protocol.md) defines the "
    "times. In fragments of 65,536 parameters or more, the cosines and the "
    "round's norms are estimated from a sample.",
    _ROUNDS | _REPORTED,
  ),
  (
    "Evaluations",
    "These are written against the tokens of the whole run. Your own program "
    "has the names that its `evaluate` returns. The scores of "
    "`ddiloco evaluate --tasks` are in `tasks/`.",
    _EVALUATIONS,
  ),
  (
    "Progress counters",
    "A receiver of your own also gets these from learners and syncers.",
    _COUNTERS,
  ),
)


def make_page() -> str:
  """Returns the page; raises `ValueError` if it would not match the source."""
  described = {*_STEPS, *_COMMITS, *_ROUNDS}
  if differing := described ^ _find_engine_names():
    raise ValueError(
      f"the metrics {sorted(differing)} are written but not described, or the "
      f"reverse. Add them to {__file__}, or remove them there."
    )
  blocks = [_INTRODUCTION]
  for heading, about, meanings in _SECTIONS:
    rows = ((f"`{name}`", meaning) for name, meaning in meanings.items())
    table = markdown.format_table(("name", "meaning"), rows)
    blocks += [f"## {heading}", about, table]
  return markdown.join_blocks(blocks)


def _find_engine_names() -> set[str]:
  """Returns the keys of the dicts in which the engine names its metrics."""
  of_rounds = inspect.getsource(figures.name_scalars)
  names = re.findall(r'"(\w+/\w+)":', inspect.getsource(telemetry) + of_rounds)
  of_learners = re.findall(r'"(\w+)":', of_rounds)
  return {*names, *(f"{name}/learner-N" for name in of_learners)}
