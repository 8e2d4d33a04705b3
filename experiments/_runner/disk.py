"""Estimates the disk space that a study's runs will take."""

import pathlib
import shutil
from collections.abc import Sequence

from ddiloco.config import Config, derived

from . import run_flags
from .jobs.orders import Order

# These were measured on a file system with blocks of 4 KiB.
_RUN_BYTES = 5 << 20  # mostly the report
_STEP_BYTES = 4 << 10  # a commit
_LEARNER_STEP_BYTES = 1 << 10  # event logs, the trace and TensorBoard's files
# A process packs its event log only after so many segments, of a block each.
_UNPACKED_STEPS, _SEGMENT_BYTES = 256, 4 << 10

_known_sizes: dict[object, tuple[int, int]] = {}


def estimate_bytes(order: Order) -> int:
  """Returns what a finished run keeps, without the model of another program."""
  total = 0
  for config in order.configs:
    tokens = run_flags.estimate_tokens(config, order.seconds)
    steps = round(tokens / run_flags.count_step_tokens(config))
    learner_bytes = steps * _LEARNER_STEP_BYTES
    learner_bytes += min(steps, _UNPACKED_STEPS) * _SEGMENT_BYTES
    total += _RUN_BYTES + steps * _STEP_BYTES
    total += (config.learners.count + 1) * learner_bytes
    if order.trains and _is_built_in(config):
      params, outer = _measure_model(config)
      total += params + outer
  if order.then and order.trains and _is_built_in(order.configs[0]):
    total += _measure_model(order.configs[0])[0]  # its export
  return total


def _is_built_in(config: Config) -> bool:
  return config.program == Config().program


def _measure_model(config: Config) -> tuple[int, int]:
  """The bytes of the parameters, and those of their outer state."""
  from ddiloco.engine import sizes  # They import JAX.
  from ddiloco.lm import program

  model = config.model, config.data.tokenizer, config.data.vocab_size
  outer = config.outer.name, bool(config.outer.momentum), config.codec.down
  key = *model, *outer, config.merge.rule, config.sync.frozen
  if key not in _known_sizes:
    shapes = program.build(config, None, abstract=True).abstract_params()
    found = sizes.of_shapes(derived.widen_codecs(config), shapes, 0)
    _known_sizes[key] = found.model, sum(found.outer)
  return _known_sizes[key]


def describe(
  orders: Sequence[Order], folder: pathlib.Path, *, is_moved: bool
) -> str:
  """Says what these runs need; `is_moved` if each then goes to a bucket."""
  each = []
  for order in orders:
    try:
      each.append(estimate_bytes(order))
    except Exception:  # A user's function may raise anything; its run will too.
      continue
  needed = max(each, default=0) if is_moved else sum(each)
  text = f"The runs to do need about {_format(sum(each))} of disk"
  if is_moved:
    text = (
      f"The runs to do need about {_format(sum(each))} in the bucket, and "
      f"{_format(needed)} of disk for each job"
    )
  configs = (config for order in orders for config in order.configs)
  if not all(map(_is_built_in, configs)):
    text += ", plus the last version of each model"
  usage = shutil.disk_usage(folder)
  if not usage.total:  # Some network file systems report no size at all.
    return f"{text}."
  text += f"; {_format(usage.free)} are free."
  if needed <= usage.free:
    return text
  remedy = "a larger disk or a bucket as --output"
  if is_moved:
    remedy = "a larger disk in XDG_CACHE_HOME"
  return f"warning: {text} Free some space, or name {remedy}."


def _format(size: int) -> str:
  return f"{size / 1e9:,.1f} GB" if size >= 1e9 else f"{size / 1e6:.0f} MB"
