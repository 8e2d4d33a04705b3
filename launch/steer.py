"""Changes a run's learning rates, budget, data mixture, H or learners.

  ddiloco steer --workdir=runs/a inner.learning_rate=1e-3 stop.tokens=2e9
  ddiloco steer --exchange=URL data.mixture=web=3,code=1
  ddiloco steer --exchange=URL sync.interval_steps=96
  ddiloco steer --exchange=URL --exclude=2  # until --readmit=2
  ddiloco steer --exchange=URL --finish   # merges all work and ends the run
  ddiloco steer --exchange=URL            # shows the settings and their changes

A change of settings restarts no process. The command checks it, and prints the
round at which it takes effect. A stopped run applies it when it is resumed.
"""

import contextlib
import os
import pathlib
import sys
import tempfile

from absl import flags

from ddiloco.config import ConfigError
from ddiloco.config.types import Exit
from ddiloco.live.run import steer, stored_run
from ddiloco.protocol import course
from ddiloco.protocol.messages import Change
from ddiloco.protocol.rules import rules_without_run

from . import command, common

FINISH = flags.DEFINE_boolean(
  "finish",
  False,
  "Stop training now, merge every fragment (if stop.merge_all is set) and end "
  "the run.",
)
WAIT_S = flags.DEFINE_float(
  "wait_s",
  30.0,
  "Seconds to wait for the commit that announces the change.",
  lower_bound=0.0,
)
SET = flags.DEFINE_multi_string(
  "set", [], "KEY=VALUE to change; the name of this flag may be left out."
)
EXCLUDE = flags.DEFINE_multi_string(
  "exclude", [], "IDs of learners that must stop training, such as 1,3."
)
READMIT = flags.DEFINE_multi_string(
  "readmit", [], "IDs of excluded learners that may train again."
)


def main() -> int:
  """Requests a change and says when it takes effect, or shows the settings."""
  if common.CONFIG.value is not None:
    raise ConfigError(
      "--config is not read here. Name only the keys that change, as in "
      "inner.learning_rate=1e-3."
    )
  values = steer.parse(SET.value)
  exclude = steer.parse_learners("exclude", EXCLUDE.value)
  readmit = steer.parse_learners("readmit", READMIT.value)
  if FINISH.value and "stop.rounds" in values:
    raise ConfigError("--finish sets stop.rounds: give only one of them.")
  os.environ["JAX_PLATFORMS"] = "cpu"  # accelerators are the learners'
  workdir = common.optional_workdir()
  with contextlib.ExitStack() as stack:
    exchange = common.open_exchange(workdir)
    stack.callback(exchange.close)
    if not common.WORKDIR.value:  # for the cache of a check of the data
      workdir = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory()))
    helm = steer.Helm(exchange, workdir)
    if FINISH.value and helm.is_over():
      raise ConfigError(f"the run has ended already, at round {helm.round:,}.")
    schedule, remark = helm.follow_length(values)
    values |= schedule
    if FINISH.value:
      turns = rules_without_run(
        stored_run.config_of_run(workdir, exchange)
      ).turns
      values["stop.rounds"] = max(helm.round // turns, 1)
    if values or exclude or readmit:
      change = helm.request(values, exclude=exclude, readmit=readmit)
      print(_steered(helm, change))
      if change and remark:
        print(remark)
      if change and (explanation := helm.explain_interval(change)):
        print(explanation)
    else:
      print(helm.overview())
  return Exit.OK


def _steered(helm: steer.Helm, change: Change | None) -> str:
  if change is None:
    return "Nothing changes: the run has these values already."
  change = helm.follow(change, WAIT_S.value)
  what = course.describe(change)
  if change.round and not change.settings:
    return f"The syncer has followed the request to {what}."
  if change.round:
    return f"{what} takes effect at round {change.round:,}."
  if helm.is_over():
    return (
      f"Stored: {what}. The run ended at round {helm.round:,}, so this takes "
      "effect when you resume it and its budget allows more training."
    )
  return (
    f"Stored: {what}. No syncer has announced it within {WAIT_S.value:g} s. It "
    "takes effect when the run continues; ddiloco steer without a change then "
    "shows at which round."
  )


def _with_set_flags(arguments: list[str]) -> list[str]:
  """The arguments with `--set` before each KEY=VALUE or --config.KEY=VALUE."""
  words: list[str] = []
  for word in arguments:
    before = words[-1].lstrip("-") if words and words[-1][:1] == "-" else ""
    is_value = before in flags.FLAGS and not flags.FLAGS[before].boolean
    dotted = "." in word.partition("=")[0]
    sets = not is_value and (dotted or not word.startswith("-"))
    words.append(f"--set={word}" if sets else word)
  return words


if __name__ == "__main__":
  sys.argv[1:] = _with_set_flags(sys.argv[1:])
  command.run(main)
