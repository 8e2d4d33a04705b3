"""The runs and the claims of the study `health`."""

from ..study import Claim

ROUNDS, ONSET = 288, 96
_COUNTS = (2, 4, 8)
_WITHOUT, _JUNK, _UNCHECKED = "without it", "junk", "no checks"


def _fault(name: str, size: float = 0.0, script: str = "") -> dict[str, object]:
  keys: dict[str, object] = {"options.fault": name, "options.size": size}
  return keys | ({"faults": f"at round {ONSET} {script}"} if script else {})


_RESTART = "kill learner 0 for 20s"
_FAULTS = {
  "garbage, syncer restarts": _fault("noise", 1.0, "kill syncer for 1s"),
  "garbage, learner 0 restarts": _fault("noise", 1.0, _RESTART),
  "noise 0.05": _fault("noise", 0.05),
  "noise 0.01": _fault("noise", 0.01),
  "wrong value 30": _fault("value", 30.0),
  "wrong value 3": _fault("value", 3.0),
}
_LEAVES = f"at round {ONSET} stop learner 1"
# The sound learner loses its optimizer state, whatever the other one does.
_BASELINES = {"garbage, learner 0 restarts": f"{_WITHOUT}, learner 0 restarts"}
_CASES: dict[str, dict[str, object]] = {
  _WITHOUT: {"faults": _LEAVES},
  f"{_WITHOUT}, learner 0 restarts": {
    "faults": f"{_LEAVES}; at round {ONSET} {_RESTART}"
  },
  **_FAULTS,
  _JUNK: _fault("junk"),
}
# With the default fragments, and from the middle of an interval.
_MIDWAY, _MIDWAY_ONSET = "3 learners, midway", 108
_MIDWAY_KEYS = {
  "learners.count": 3,
  "sync.num_fragments": 24,
  "options.onset": _MIDWAY_ONSET,
}
_SILENT = {"options.reports": False}
_MIDWAY_FAULTS = {  # and what each may cost, in percent
  "garbage": (_fault("noise", 1.0), 2.0),
  "noise 0.05": (_fault("noise", 0.05), 2.0),
  "noise 0.02": (_fault("noise", 0.02), 2.0),
  "garbage without a loss": (_fault("noise", 1.0) | _SILENT, 5.0),
  "noise 0.05 without a loss": (_fault("noise", 0.05) | _SILENT, 5.0),
}
_SOUND: dict[str, dict[str, object]] = {
  "unequal speeds and batches": {
    "learners.slowdown": (1.0, 1.3, 2.5, 5.0),
    "learners.batch_size": (4, 12, 4, 12),
  },
  "four languages": {
    "data.source": "experiments.studies._faulty:read_translations",
    "data.partition": "language",
    "data.heldout_documents": 8,
  },
  "late joiners": {
    "faults": "at round 96 start learner 2; at round 192 start learner 3",
    "recovery.donors_max": 0,  # They have no optimizer state.
  },
  "experts": {"model.preset": "moe_tiny", "model.capacity_factor": 1.25},
  "steered": {"options.fault": "rate", "options.size": 30.0},
}


def list_runs() -> dict[str, dict[str, object]]:
  """The keys of each run, by its label."""
  runs: dict[str, dict[str, object]] = {
    f"{count} learners, {case}": {"learners.count": count, **keys}
    for count in _COUNTS
    for case, keys in _CASES.items()
  }
  leaves = {"faults": f"at round {_MIDWAY_ONSET} stop learner 1"}
  runs[f"{_MIDWAY}, {_WITHOUT}"] = {**_MIDWAY_KEYS, **leaves}
  for case, (keys, _) in _MIDWAY_FAULTS.items():
    runs[f"{_MIDWAY}, {case}"] = {**_MIDWAY_KEYS, **keys}
  for name, keys in _SOUND.items():
    runs[name] = {"learners.count": 4, **keys}
    runs[f"{name}, {_UNCHECKED}"] = runs[name] | {"sync.outlier_factor": 0.0}
  return runs


def list_claims() -> list[Claim]:
  """What should come of those runs."""
  claims = []
  for count in _COUNTS:
    for case in _FAULTS:
      baseline = _BASELINES.get(case, _WITHOUT)
      name, other = (f"{count} learners, {x}" for x in (case, baseline))
      text = f"{name}: loss vs. the run {_WITHOUT}"
      claims.append(Claim(text, {"run": name}, {"run": other}, below=1.5))
    name = f"{count} learners, {_JUNK}"
    text = f"{name}: learner 1 is named"
    claims.append(Claim(text, {"run": name}, what="named", above=0.99))
  for case, (_, bound) in _MIDWAY_FAULTS.items():
    name, other = (f"{_MIDWAY}, {x}" for x in (case, _WITHOUT))
    text = f"{name}: loss vs. the run {_WITHOUT}"
    claims.append(Claim(text, {"run": name}, {"run": other}, below=bound))
  for name in _SOUND:
    of, unchecked = {"run": name}, {"run": f"{name}, {_UNCHECKED}"}
    claims += [
      Claim(f"{name}: loss vs. {_UNCHECKED}", of, unchecked, below=1),
      Claim(f"{name}: updates refused", of, what="refused", below=0.005),
      Claim(f"{name}: learners excluded", of, what="excluded", below=0.01),
    ]
  return claims
