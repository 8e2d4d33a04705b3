"""Draws keys as users combine them. Release 0.6.0 can import this file too."""

import hashlib
import json
import pathlib
import random

from ddiloco.config.schema import flatten

RECORD = pathlib.Path(__file__).with_name("release_0_6_0.txt")
BATCH = "batch_size", "global_batch", "microbatches"
# Later releases derive other values for these keys, which a stored run keeps.
DERIVED = (
  "merge.rule outer.name outer.learning_rate outer.momentum outer.spectral"
  " inner.b1 inner.b2 inner.warmup inner.decay recipe"
).split()
ALGORITHMS = (
  "data_parallel elastic_data_parallel diloco streaming_diloco async_local_sgd"
  " decoupled_diloco"
).split()
BASES = (
  "quickstart quickstart quickstart quickstart:data_parallel quickstart:diloco"
  " parity parity:data_parallel byo_jax scavenging:fixed flagship tpu vqa gemma"
  " perf:model"
).split()
VALUES = {
  "program": ("fixed:build", "sized:build"),
  "recipe": ("none", "auto"),
  "learners.count": (1, 2, 4),
  "learners.batch_size": ((64,), (128, 64)),
  "learners.global_batch": (0, 16),
  "learners.devices": ((2,),),
  "learners.slowdown": ((1.0, 2.0),),
  "sync.interval_steps": (12, 48),
  "sync.quorum_min": (0, 1),
  "sync.keep_progress": (False, True),
  "codec.up": ("f32", "int4"),
  "codec.down": ("none", "int4"),
  "merge.rule": ("average", "rda"),
  "outer.learning_rate": (0.7, 1.0),
  "outer.momentum": (0.0, 0.5),
  "outer.spectral": (False, True),
  "inner.name": ("muon",),
  "inner.b1": (0.9, 0.8),
  "inner.decay": (2_000_000_000,),
  "model.preset": ("dense_tiny",),
  "data.sequence_length": (32,),
  "stop.rounds": (480,),
  "stop.tokens": (3_000_000,),
  "stop.epochs": (0.0, 2.0),
}
_ON_RESUME = (
  {},
  {"stop.tokens": 90_000_000},
  {"learners.count": 3},
  {"outer.learning_rate": 0.7},
  {"stop.epochs": 5.0},
)
EPOCH_TOKENS = 100_000


def draw(seed):
  """Returns a shipped config, keys, and the further keys of a resume."""
  rng = random.Random(seed)
  base, names = rng.choice(BASES), rng.sample(sorted(VALUES), rng.randint(1, 4))
  keys = {name: rng.choice(VALUES[name]) for name in names}
  if rng.random() < 0.5:
    keys["algorithm"] = rng.choice([*ALGORITHMS, *["data_parallel"] * 3])
  if base == "gemma":
    keys["init.path"] = "released"
  if base == "byo_jax" and rng.random() < 0.5:
    keys["options.batch_size"] = 64
  return base, keys, rng.choice(_ON_RESUME)


def list_flags(base, keys):
  return [f"--config={base}", *(f"--config.{k}={x}" for k, x in keys.items())]


def write_file(folder, base, keys):
  """Returns the path of a new Python config that assigns the keys."""
  lines = [f"config = configs.get({base!r})"]
  lines += [f"config.{key} = {value!r}" for key, value in keys.items()]
  body = "\n  ".join([*lines, "return config"])
  path = pathlib.Path(folder, f"{_hash(body)}.py")
  path.write_text(f"from ddiloco import configs\ndef get_config():\n  {body}\n")
  return path


def nest(keys):
  nested = {}
  for key, value in keys.items():
    group, _, name = key.rpartition(".")
    (nested.setdefault(group, {}) if group else nested)[name] = value
  return nested


def count_samples(config):
  """Stands in for the process that builds programs, which takes seconds."""
  count, sizes = config.learners.count, config.learners.batch_size
  if config.learners.global_batch:
    return config.learners.global_batch
  if config.program in ("sized:build", "ddiloco.lm.program:build"):
    return sum(sizes[i % len(sizes)] for i in range(count))
  return count * config.options.get("batch_size", 64)


def summarize(config, keys):
  """Returns a digest of these keys, and the batch and `DERIVED` in full."""
  values = flatten(config.to_dict())
  values["learners.step_version"] = 2  # The record's digests cover this key.
  # They also cover the guard's earlier defaults.
  if (values["sync.outlier_factor"], values["sync.peer_factor"]) == (1000, 0):
    values |= {"sync.outlier_factor": 20.0, "sync.peer_factor": 3.0}
  batch = [values.pop(f"learners.{name}") for name in BATCH]
  derived = [values.pop(key) for key in DERIVED]
  del values["recipe_chose"]
  known = {
    k: x for k, x in values.items() if k in keys or k.startswith("options")
  }
  return [_hash(json.dumps(known, sort_keys=True)), batch, derived]


def _hash(text):
  return hashlib.sha256(text.encode()).hexdigest()[:8]
