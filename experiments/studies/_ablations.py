"""The runs of `ablations`, and the paper's findings about them."""

from .._paper.effects import EQUAL, HIGHER, LOWER, contrast
from . import _million, finetune
from ._base_run import (
  AVERAGE,
  DATA_PARALLEL,
  DEFAULTS,
  INNER_RATE,
  MUON,
  PAPERS_METHOD,
  TOKENS,
)
from ._clusters import failing_throughout, grown
from ._scaled import BATCH, CHIPS, Keys, divide

_STEP_S = 0.5  # of that batch; see `divide`
_WORK_S = _STEP_S * TOKENS / (BATCH * _million.LENGTH)

_FAILING = PAPERS_METHOD | failing_throughout(_WORK_S, _STEP_S, 8, CHIPS)
_ELASTIC = {
  **DATA_PARALLEL,
  "algorithm": "elastic_data_parallel",
  **failing_throughout(_WORK_S, _STEP_S, 1, CHIPS),
}
# Two experts and the shared one are as large as the dense layer.
_EXPERTS = {"model.experts": 8, "model.hidden": 96, "model.shared_hidden": 96}
_SAME_BETA = {"inner.b1": 0.781}  # what the recipe gives the base run
_FOUR = PAPERS_METHOD | divide(BATCH, 4)
_UNEQUAL = {
  **PAPERS_METHOD,
  "learners.slowdown": (1.0,) * 4 + (1.18,) * 4,
  "sim.jitter": 0.1,
  **_SAME_BETA,
}
_WAIT_FOR_ALL = {
  "sync.quorum_min": 0,
  "sync.grace": False,
  "sync.wait": "exact",
}
_CLOSE_AT_ONCE = {
  "sync.grace": False,
  "sync.close_rule": "experiments._paper.literal:close_at_quorum",
}
_FINE_TUNING = {
  **{k: x for k, x in finetune.STUDY.then.items() if k != "model.preset"},
  **divide(BATCH, 1),
  "inner.cooldown": 70_000,
}
_BY_LAYER = {"sync.fragmentation": "layer_strided", "sync.num_fragments": 3}
_BY_TENSOR = {"sync.fragmentation": "tensor", "sync.num_fragments": 12}
_RDA_EMBEDDING = {"merge.embedding_rule": "rda"}
_TOP_K = {
  "codec.up": "topk",
  "codec.block_size": 4096,
  "codec.error_feedback": True,
}
_DP_MUON = {INNER_RATE: 0.016, "inner.momentum": 0.781}


def make_scheduled_runs(tokens: int) -> dict[str, Keys]:
  """Returns the runs whose keys depend on the base run's tokens."""
  faults = grown(8, "tokens", tokens / 1e6)["faults"]
  doubled = {"learners.count": 8, "faults": faults, **_SAME_BETA}
  longer = {"more_tokens": 2, **_million.make_linear_decay(3 * tokens)}
  return {
    "4 to 8 learners": _FOUR | doubled,
    "long": PAPERS_METHOD | longer,
    "DP, long": DATA_PARALLEL | longer,
  }


RUNS: dict[str, Keys] = {
  "base": PAPERS_METHOD,
  "DP": DATA_PARALLEL,
  "defaults": DEFAULTS,
  "DP, Muon": DATA_PARALLEL | MUON | _DP_MUON,
  "defaults, Muon": DEFAULTS | MUON,
  "failures": _FAILING,
  "DP, failures": _ELASTIC,
  "experts, failures": _FAILING | _EXPERTS,
  "DP, experts": DATA_PARALLEL | _EXPERTS,
  "K = 8": _UNEQUAL | _WAIT_FOR_ALL,
  "K = 1": _UNEQUAL | _CLOSE_AT_ONCE,
  "K = 1, grace": _UNEQUAL,
  "failures, fine-tuned": _FAILING | {"then": _FINE_TUNING},
  "DP, fine-tuned": DATA_PARALLEL | {"then": _FINE_TUNING},
  "by layer": PAPERS_METHOD | _BY_LAYER,
  "by tensor": PAPERS_METHOD | _BY_TENSOR,
  "average": AVERAGE,
  "RDA only for embeddings": AVERAGE | _RDA_EMBEDDING,
  "RDA everywhere": PAPERS_METHOD | _RDA_EMBEDDING,
  "16 learners, average": AVERAGE | divide(BATCH, 16),
  "4 bits": PAPERS_METHOD | {"codec.up": "int4"},
  "2 bits": PAPERS_METHOD | {"codec.up": "int2"},
  "1 bit": PAPERS_METHOD | {"codec.up": "sign1"},
  "top-k": PAPERS_METHOD | _TOP_K,
  "2 learners": PAPERS_METHOD | divide(BATCH, 2),
  "4 learners": _FOUR,
  "16 learners": PAPERS_METHOD | divide(BATCH, 16),
  **make_scheduled_runs(TOKENS),
}

_SAME = EQUAL, "The paper finds the same quality."
_WORSE = HIGHER, "The paper finds a lower quality."
_SLIGHTLY_WORSE = HIGHER, "The paper finds a slightly lower quality."
_RISES = "The paper's loss rises by {}%.".format
_OURS = "The paper has no such run; we expect a {} loss.".format

EFFECTS = (
  contrast("Table 2", "failures", "base", *_SAME),
  contrast("Table 2", "failures", "DP, failures", *_SAME),
  contrast("Table 3", "experts, failures", "DP, experts", *_SAME),
  contrast("Table 4", "4 to 8 learners", "4 learners", *_SAME),
  contrast("Table 5", "K = 1", "K = 8", *_WORSE),
  contrast("Table 5", "K = 1, grace", "K = 8", *_SAME),
  contrast("Table 6", "failures, fine-tuned", "DP, fine-tuned", *_SAME),
  contrast("Table 7", "by layer", "base", *_SAME),
  contrast("Table 7", "by tensor", "base", *_SAME),
  contrast("Table 8", "average", "base", *_SLIGHTLY_WORSE),
  contrast("Table 8", "RDA only for embeddings", "base", *_WORSE),
  contrast("Table 8", "RDA everywhere", "base", *_SAME),
  contrast("Table 9", "16 learners, average", "16 learners", *_WORSE),
  contrast("Table 10", "4 bits", "base", EQUAL, _RISES("only 0.09")),
  contrast("Table 10", "2 bits", "base", HIGHER, _RISES(32)),
  contrast("Table 10", "1 bit", "base", HIGHER, _RISES(83)),
  contrast("Table 11", "2 learners", "base", *_SAME),
  contrast("Table 11", "4 learners", "base", *_SAME),
  contrast("Table 11", "16 learners", "base", *_SLIGHTLY_WORSE),
  contrast("Table 12", "base", "DP", *_SLIGHTLY_WORSE),
  contrast("Table 12", "long", "DP, long", *_SAME),
  contrast("ddiloco", "top-k", "base", HIGHER, _OURS("higher")),
  contrast("ddiloco", "defaults", "base", LOWER, _OURS("lower")),
  contrast("ddiloco", "defaults", "DP", HIGHER, _OURS("higher")),
  contrast("ddiloco", "DP, Muon", "DP", LOWER, _OURS("lower")),
  contrast("ddiloco", "defaults, Muon", "defaults", HIGHER, _OURS("higher")),
  contrast("ddiloco", "defaults, Muon", "DP, Muon", HIGHER, _OURS("higher")),
)
