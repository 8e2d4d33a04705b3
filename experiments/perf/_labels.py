"""The names under which benchmark tables show their rows and columns.

Names in the JSON results are stable, so that programs can look rows up.
"""

import re

# A pattern for a whole stored name, and what is shown in its place.
_NAMES = {
  # arrays
  "check of answers, (.*)": r"checking updates, \1",
  "merge of 8 answers and outer step, (.*)": (
    r"merging 8 updates and taking the outer step, \1"
  ),
  "the same, and the step encoded for the way down": (
    "the same, and encoding the outer step as int4, M parameters/s"
  ),
  "MAC of a run key, GB/s": "message authentication code, GB/s",
  "a plain copy, GB/s": "a plain copy in memory, GB/s",
  # live
  "(.*) grows in 500 rounds, MB": r"\1: memory growth in 500 rounds, MB",
  "copies of the model in a learner": "a learner's memory, in model copies",
  "bits (up|down), a parameter and interval": (
    r"\1load, bits per parameter and sync interval"
  ),
  # loop
  "(.* M) parameters, (.*): steps of (.*), (.*) with a commit": (
    r"\1 parameters, \2: wall time (steps of \3; \4 apply a commit)"
  ),
  "… with one core for all": "the same run: CPU time",
  r"(.* M), in turn with a plain loop, (\w+) (.*)": (
    r"\1 parameters, \2: wall time vs. a plain loop \3"
  ),
  # overlap
  "plain loop, ms a step": "plain loop, ms per step",
  r"joined loop, ms a step \((.*) with a commit\)": (
    r"joined loop, ms per step (commits per step: \1)"
  ),
  "joined over plain (.*)": r"ratio of the joined loop to the plain loop \1",
  "… if the loop waits for each step": (
    "the same ratio if the loop waits for each step"
  ),
  # peers
  "tokens/s of all": "tokens/s of all learners",
  "syncs in an interval": "syncs per 24 steps",
  "held between steps, median, ms": "pause between steps, median, ms",
  "held, 99th percentile, ms": "pause between steps, 99th percentile, ms",
  "held for each sync, ms": "total pause per sync, ms",
  "bits up, a synced value": "upload, bits per synced parameter",
  "bits down": "download, bits per synced parameter",
  "a learner dies: steps that another loses": (
    "a learner is killed: steps that another learner loses"
  ),
  "(.*) dies: no commit for, s": (
    r"\1 is killed: longest time without a commit, s"
  ),
  # scale
  r"ns for an answer's value \(the planner takes (.*)\)": (
    r"ns per parameter and update (the simulation assumes \1)"
  ),
  r"ns for a parameter \(the planner takes (.*)\)": (
    r"fixed cost, ns per parameter (the simulation assumes \1)"
  ),
  "rounds/s of 17 M parameters, M = 16": (
    "total rounds/s, with 16 updates of 17 M parameters"
  ),
  "M = 1, s": "round with 1 update, s",
  r"M = (\d+), s": r"\1 updates, s",
  "merge, s": "merge time with one shard, s",
  "rounds a step, by shards": "shards: rounds per step",
  # simulator
  "events a second of one core": "events per second on one core",
  "rounds a second": "rounds per second",
  "bytes of all tapes a round": "bytes of all event logs per round",
  # spectral
  "(.*), with over without": r"\1: ratio of CPU time with the step to without",
  "CPU ns a parameter, blocks of (.*)": (
    r"CPU ns per parameter, with blocks of \1 columns"
  ),
  # syncer
  "a round of (.*), CPU ns a parameter": (
    r"a round with a fragment of \1, CPU ns per parameter"
  ),
  "… of the slowest shape": "the same, for the slowest shape",
  "adding a stored step, the slowest shape": (
    "applying a stored outer step, slowest shape, CPU ns per parameter"
  ),
  "round, CPU ns": "round, CPU ns per parameter",
  "adding a step, CPU ns": "applying a stored step, CPU ns per parameter",
  "bytes a parameter: a standby has compiled": (
    "bytes per parameter: an idle standby"
  ),
  "bytes a parameter: (.*)": r"bytes per parameter: \1",
  "a standby has compiled": "an idle standby",
  "peak size, MB": "peak memory, MB",
}


def displayed(stored: str) -> str:
  """The displayed name of a row or column; the stored one if it has none."""
  for pattern, shown in _NAMES.items():
    if match := re.fullmatch(pattern, stored):
      return match.expand(shown)
  return stored
