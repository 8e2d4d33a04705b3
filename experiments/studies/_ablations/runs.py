"""Derives the runs of the ablations from their base run."""

import dataclasses
import functools

from ddiloco.config import Config, InnerConfig

from ... import study
from .. import _million, finetune
from .._clusters import failing_throughout, grown
from .._paper import ALONE, PAPER
from .._scaled import CHIPS, FREE_SYNC
from . import machines
from .base_run import LEARNERS, BaseRun, Keys

INNER_RATE, OUTER_RATE = "inner.learning_rate", "outer.learning_rate"
_STEP_S = 0.5  # of simulated time
# `grown` and the fine-tuning run count their tokens in steps of this size.
_USUAL_STEP_TOKENS = 2048
_EAGER_ROUNDS = 6  # in each step, if every update closes a round
_FINE_TUNING_TOKENS = 100_000
_SHORT_STEPS = 400  # or a quarter of the base run's, if those are fewer
# The inner rate on so many machines, as a share of that on all eight.
_RATE_SHARES = {1: 0.5, 2: 0.5, 4: 0.5}
_WAIT_FOR_ALL = {
  "sync.quorum_min": 0,
  "sync.grace": False,
  "sync.wait": "exact",
}
_CLOSE_AT_ONCE = {
  "sync.grace": False,
  "sync.close_rule": "experiments.studies._ablations.literal:close_at_quorum",
}
_BY_TENSOR = {"sync.fragmentation": "tensor", "sync.num_fragments": 12}
_RDA_EMBEDDING = {"merge.embedding_rule": "rda"}
_SLOW_LINK = {
  "codec.up": "sign1",
  "codec.down": "asym2",
  "sync.interval_steps": 96,
}
_TOP_K = {
  "codec.up": "topk",
  "codec.block_size": 4096,
  "codec.error_feedback": True,
}


@dataclasses.dataclass(frozen=True)
class Inapplicable:
  """Stands in for the keys of a run that this config cannot have."""

  reason: str


Runs = dict[str, Keys | Inapplicable]


class Methods:
  """The keys of each method for one base run.

  Only the three learning rates and the paper's outer step come from the config.
  Other rates have the ratios to those that `ablations_tuning` found.
  """

  def __init__(self, base: BaseRun) -> None:
    self.base, rates = base, base.rates
    self.study = _million.BASE._replace(
      defaults={
        **_million.BASE.defaults,
        "eval.sequences": base.config.eval.sequences,
        **base.keys,
        **self.make_curve(base.tokens),
        **_million.make_linear_decay(base.tokens),
      },
      tokens=(base.tokens,),
    )
    learners = self.divide(LEARNERS)
    self.data_parallel = self.divide(1) | FREE_SYNC
    self.data_parallel[INNER_RATE] = rates.data_parallel
    self.defaults = learners | {INNER_RATE: rates.defaults}
    self.paper = {
      **learners,
      **PAPER,
      INNER_RATE: rates.paper,
      OUTER_RATE: rates.outer,
      "outer.momentum": rates.outer_momentum,
    }
    self.average = self.paper | {"merge.rule": "average"}
    self.average[OUTER_RATE] = 2 * rates.outer

  def divide(self, count: int, share: float = 1) -> Keys:
    """Returns the keys of learners with a share of the base run's batch.

    None computes more sequences at once than a learner of the config. That
    bounds the memory, and is faster on a CPU, whose cache they then fit.
    """
    size = int(share * self.base.batch) // count
    parts = next(
      (x for x in range(1, size) if self._fits(size, parts=x)), max(size, 1)
    )
    return (ALONE if count == 1 else {"learners.count": count}) | {
      "learners.batch_size": (size,),
      "learners.microbatches": (parts,),
      "sim.step_s": _STEP_S,
    }

  def make_curve(self, tokens: int, rounds_per_step: int = 1) -> Keys:
    """Returns the keys that evaluate a run of so many tokens on its way."""
    rounds = rounds_per_step * tokens // self.base.step_tokens
    return _million.make_curve(rounds)

  def _fits(self, size: int, parts: int) -> bool:
    return not size % parts and size // parts <= self.base.microbatch

  @functools.cached_property
  def inner(self) -> InnerConfig:
    """The inner optimizer of the base run, with its derived betas."""
    one = self.study._replace(grid={"run": {"base": self.paper}})
    (run,) = study.runs(one, one.tokens, 1)
    return study.config_of(run.arguments).inner

  def make_smaller_job(self, count: int) -> Keys:
    """Returns the keys of "DP" on fewer machines, for the same steps."""
    share = count / LEARNERS
    return {
      **self.data_parallel,
      **self.divide(1, share),
      **_million.make_linear_decay(round(share * self.base.tokens)),
      "more_tokens": share - 1,
    }

  def make_failures(self, count: int) -> Keys:
    """Returns the keys of failures that last as long as the run."""
    work_s = _STEP_S * self.base.tokens / self.base.step_tokens
    return failing_throughout(work_s, _STEP_S, count, CHIPS)


def list_runs(methods: Methods) -> Runs:
  """Returns the keys of every run by its name, in the order of the page."""
  return {
    "base": methods.paper,
    "DP": methods.data_parallel,
    **_list_our_methods(methods),
    **_list_codecs(methods.defaults),
    **_list_failures_and_quorums(methods),
    **_list_merges(methods),
    **_list_sizes(methods),
  }


def _list_our_methods(methods: Methods) -> Runs:
  base, defaults = methods.base, methods.defaults
  dp_rate = base.rates.data_parallel
  muon = {
    "inner.name": "muon",
    INNER_RATE: 2 * dp_rate,
    "inner.momentum": methods.inner.b1,
  }
  near, far = ({"sim.delay_s": x * _STEP_S / 2} for x in (1, 3))
  tokens = min(_SHORT_STEPS * base.step_tokens, base.tokens // 4)
  short = {
    **_million.make_linear_decay(tokens),
    **methods.make_curve(tokens),
    "more_tokens": tokens / base.tokens - 1,
  }
  return {
    "defaults": defaults,
    "DP, Muon": methods.data_parallel | muon,
    "defaults, Muon": defaults | muon,
    "defaults, requests of 1 step": defaults | near,
    "defaults, requests of 3 steps": defaults | far,
    "DP, short": methods.data_parallel | short,
    "defaults, short": defaults | short,
    "defaults, short, requests of 1 step": defaults | short | near,
    **{
      machines.name_job(count): methods.make_smaller_job(count)
      | {INNER_RATE: share * dp_rate}
      for count, share in _RATE_SHARES.items()
    },
  }


def _list_codecs(defaults: Keys) -> Runs:
  both_ways = {
    f"defaults, {name}": defaults | {"codec.up": name, "codec.down": name}
    for name in ("int4", "int2", "sign1")
  }
  return {
    "defaults, f32": defaults | {"codec.up": "f32", "codec.down": "none"},
    **both_ways,
    "defaults, topk": defaults | _TOP_K | {"codec.down": "int4"},
    "defaults, slow link": defaults | _SLOW_LINK,
  }


def _list_failures_and_quorums(methods: Methods) -> Runs:
  config, data_parallel = methods.base.config, methods.data_parallel
  failing = methods.paper | methods.make_failures(LEARNERS)
  elastic = data_parallel | {"algorithm": "elastic_data_parallel"}
  # Two experts and the shared one are as large as the dense layer.
  hidden = config.model.hidden // 3
  experts = {
    "model.experts": 8,
    "model.hidden": hidden,
    "model.shared_hidden": config.model.hidden - 2 * hidden,
  }
  # Microbatches change the loss that balances the experts, so a small batch
  # stays whole. A large one is divided as it is among the learners.
  whole_batch: Keys = {}
  if methods.base.step_tokens <= _USUAL_STEP_TOKENS:
    whole_batch["learners.microbatches"] = config.learners.microbatches[:1]
  no_experts = _require_random_start(config) or _require_dense_model(config)
  unequal = {
    **methods.paper,
    "learners.slowdown": (1.0,) * 4 + (1.18,) * 4,
    "sim.jitter": 0.1,
    "inner.b1": methods.inner.b1,
  }
  then: Keys = {"then": _make_fine_tuning(methods)}
  no_task = _require_random_start(config) or _require_speeches(methods.base)
  return {
    "failures": failing,
    "DP, failures": elastic | methods.make_failures(1),
    "experts, failures": no_experts or failing | experts,
    "DP, experts": no_experts or data_parallel | experts | whole_batch,
    "K = 8": unequal | _WAIT_FOR_ALL,
    "K = 1": unequal
    | _CLOSE_AT_ONCE
    | methods.make_curve(methods.base.tokens, _EAGER_ROUNDS),
    "K = 1, grace": unequal,
    "failures, fine-tuned": no_task or failing | then,
    "DP, fine-tuned": no_task or data_parallel | then,
  }


def _make_fine_tuning(methods: Methods) -> Keys:
  step_tokens = methods.base.step_tokens
  tokens = _FINE_TUNING_TOKENS * step_tokens // _USUAL_STEP_TOKENS
  return {
    **{k: x for k, x in finetune.STUDY.then.items() if k != "model.preset"},
    **methods.divide(1),
    **methods.make_curve(tokens),
    INNER_RATE: methods.base.rates.data_parallel / 4,
    "inner.warmup": tokens // 10,
    "inner.cooldown": tokens * 7 // 10,
    "tokens": tokens,
  }


def _list_merges(methods: Methods) -> Runs:
  paper, average = methods.paper, methods.average
  # One fragment has the tensors outside the layers.
  fragments = methods.base.config.model.layers + 1
  by_layer = {
    "sync.fragmentation": "layer_strided",
    "sync.num_fragments": min(fragments, Config().sync.num_fragments),
  }
  uneven = _require_divisible_batch(methods.base, 16)
  return {
    "by layer": paper | by_layer,
    "by tensor": paper | _BY_TENSOR,
    "average": average,
    "RDA only for embeddings": average | _RDA_EMBEDDING,
    "RDA everywhere": paper | _RDA_EMBEDDING,
    "16 learners, average": uneven or average | methods.divide(16),
    "4 bits": paper | {"codec.up": "int4"},
    "2 bits": paper | {"codec.up": "int2"},
    "1 bit": paper | {"codec.up": "sign1"},
    "top-k": paper | _TOP_K,
  }


def _list_sizes(methods: Methods) -> Runs:
  base, paper = methods.base, methods.paper
  four = paper | methods.divide(4)
  millions = base.tokens / 1e6 * (_USUAL_STEP_TOKENS / base.step_tokens)
  doubled = {
    "learners.count": 8,
    "faults": grown(8, "tokens", millions)["faults"],
    "inner.b1": methods.inner.b1,
  }
  longer = {"more_tokens": 2, **_million.make_linear_decay(3 * base.tokens)}
  longer |= methods.make_curve(3 * base.tokens)
  uneven = _require_divisible_batch(base, 16)
  return {
    "2 learners": paper | methods.divide(2),
    "4 learners": four,
    "16 learners": uneven or paper | methods.divide(16),
    "4 to 8 learners": four | doubled,
    "long": paper | longer,
    "DP, long": methods.data_parallel | longer,
  }


def _require_random_start(config: Config) -> Inapplicable | None:
  reason = "The config starts from a checkpoint, which fixes the model."
  return Inapplicable(reason) if config.init.path else None


def _require_dense_model(config: Config) -> Inapplicable | None:
  reason = "The model has experts already."
  return Inapplicable(reason) if config.model.experts else None


def _require_speeches(base: BaseRun) -> Inapplicable | None:
  reason = "The fine-tuning task needs the bundled speeches, read as bytes."
  changed = {key for key in base.keys if key.startswith("data.")}
  return Inapplicable(reason) if changed - {"data.sequence_length"} else None


def _require_divisible_batch(base: BaseRun, count: int) -> Inapplicable | None:
  reason = f"{count} learners cannot share {base.batch} sequences equally."
  return Inapplicable(reason) if base.batch % count else None


def make_study(methods: Methods, runs: Runs) -> study.Study:
  """Returns the study of those runs that can apply, without claims."""
  grid = {name: x for name, x in runs.items() if isinstance(x, dict)}
  return methods.study._replace(grid={"run": grid})
