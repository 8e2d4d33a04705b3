"""The paper's tables and figures, in its order, and what repeats each."""

from collections.abc import Sequence
from typing import NamedTuple


class Source(NamedTuple):
  """The claim of a study that stands for an item."""

  study: str
  claim: int  # its position
  parameters: int  # of its model, rounded; with experts, the active ones


class Conditions(NamedTuple):
  """The setting of an experiment. What is empty was not stated."""

  learners: int | str = ""
  parameters: str = ""
  tokens_each: float = 0  # for each parameter
  interval: int = 24
  overlap: int = 2

  def __str__(self) -> str:
    """The conditions in words, with H and tau only if they are unusual."""
    usual = Conditions()
    parts = (
      self.learners and f"{self.learners} learners",
      self.parameters and f"{self.parameters} parameters",
      self.tokens_each and f"{self.tokens_each:.3g} tokens per parameter",
      self.interval != usual.interval and f"H = {self.interval}",
      self.overlap != usual.overlap and f"tau = {self.overlap}",
    )
    return ", ".join(str(part) for part in parts if part) or "not stated"


class Item(NamedTuple):
  """An item that a study repeats."""

  name: str
  finding: str  # the paper's, as one sentence that the claim tests
  conditions: Conditions | str  # the paper's
  source: Source
  measure: str = "loss"  # what the claim's figure is of
  live_conditions: Conditions | None = None  # ours, if none are recorded
  learners: str = ""  # ours, if their number changes during a run


class Calculation(NamedTuple):
  """An item that a command computes without training, in about ten seconds."""

  name: str
  finding: str
  conditions: Conditions  # the paper's, which the command has too
  arguments: tuple[str, ...]  # of `ddiloco`
  figure: str  # as on the page below experiments/ with the command's name
  verdict: str


_MICRO, _TINY, _MILLION = 20_000, 100_000, 1_015_000
_TABLE_2 = Conditions(8, "5 B", 200)
_TABLE_3 = Conditions(8, "2.8 B", 61)
_DOUBLED = "4 to 8"
_TABLE_4 = Conditions(_DOUBLED, "2 B", 64)
_ABLATION = Conditions(8, "2 B", 13)
_NO_EXPERIMENT = "no experiment"
_MATCHES = "With failures, eight learners match data-parallel training."
_EXPERTS_MATCH = "They also match it with a mixture of experts."
_DOUBLING = "Doubling the learners for half of the tokens costs no quality."
_FINE_TUNED = (
  "After fine-tuning, the learners' model matches data-parallel training."
)

# `ddiloco study paper` leaves these out, because each run takes an hour.
LARGE_HEADLINE: Sequence[Item] = (
  Item("Loss at 1 M", _MATCHES, _TABLE_2, Source("headline_1m", 0, _MILLION)),
  Item(
    "The same with H = 12",
    _MATCHES,
    _TABLE_2,
    Source("headline_1m", 1, _MILLION),
  ),
)
HEADLINE: Sequence[Item] = (
  Item("Loss", _MATCHES, _TABLE_2, Source("headline", 0, _MICRO)),
  Item(
    "Time",
    "They finish sooner than elastic data-parallel training.",
    _TABLE_2,
    Source("headline", 1, _MICRO),
    "time",
  ),
  *(
    Item(
      f"{count} learners",
      finding,
      Conditions(count, "2 B", 13),
      Source("headline_learners", claim, _MICRO),
    )
    for count, claim, finding in (
      (2, 0, "Two learners match it too."),
      (4, 1, "Four learners match it too."),
      (16, 2, "Sixteen learners are slightly behind."),
    )
  ),
)
ITEMS: Sequence[Item | Calculation] = (
  Calculation(
    "Table 1",
    "At 1.2 M chips, eight learners have a goodput of 88%.",
    Conditions(8),
    ("goodput", "--table", "--seeds=20"),
    "goodput 88.9%",
    "holds, but the failure model was fitted to it",
  ),
  Item("Table 2, Figure 5", _MATCHES, _TABLE_2, Source("table_2", 0, _MICRO)),
  Item(
    "Table 3, Figure 7b",
    _EXPERTS_MATCH,
    _TABLE_3,
    Source("table_3", 0, _MICRO),
  ),
  Item(
    "Table 4",
    _DOUBLING,
    _TABLE_4,
    Source("table_4", 2, _MICRO),
    learners=_DOUBLED,
  ),
  Item(
    "Table 5, Figure 6",
    "Quality falls if rounds close at their first update.",
    _ABLATION,
    Source("table_5", 0, _MICRO),
  ),
  Item(
    "Table 6",
    _FINE_TUNED,
    _TABLE_2,
    Source("table_6", 0, _MICRO),
  ),
  Item(
    "Table 7, Figures 8 to 10",
    "Fragments of whole layers give the same quality as balanced ones.",
    _ABLATION,
    Source("paper_fragmentation", 1, 180_000),
  ),
  Item(
    "Tables 8 and 9",
    "RDA beats the plain average.",
    _ABLATION,
    Source("paper_merge_rule", 1, _TINY),
  ),
  Item(
    "Table 10, 4 bits",
    "Updates of 4 bits raise the loss by only 0.09%.",
    _ABLATION,
    Source("paper_compression", 0, _TINY),
  ),
  Item(
    "Table 10, 2 bits",
    "Updates of 2 bits, which we read as three levels, raise it by 32%.",
    _ABLATION,
    Source("table_10", 0, _MICRO),
  ),
  Item(
    "Table 11",
    "Eight learners match two.",
    _ABLATION,
    Source("paper_learners", 1, _TINY),
  ),
  *(
    Item(
      f"Table 12, {length}",
      finding,
      Conditions(8, "2 B", ratio),
      Source("table_12", claim, _MICRO),
    )
    for length, ratio, claim, finding in (
      ("short", 13, 0, "Learners are behind data-parallel training."),
      ("long", 130, 1, "They match it with 10 times the tokens."),
      ("longest", 650, 2, "They match it with 50 times the tokens."),
    )
  ),
  Item(
    "Figure 12",
    "A joining learner loses no step if a copy of the model takes six.",
    Conditions(),
    Source("paper_joining", 1, 1_500_000_000),
    "steps lost",
  ),
  Calculation(
    "Table 13, Figure 13",
    "With int4, eight sites need 0.84 Gbit/s for 95% utilisation.",
    Conditions(8, "5 B"),
    ("bandwidth", "--table"),
    "1.38 Gbit/s",
    "holds only with H = 100",
  ),
  Item(
    "Table 14, Figure 7a",
    "The largest model has no gap. Our bound only asks for a smaller one.",
    Conditions(8, "9 B", 16),
    Source("paper_scale", 2, 800_000),
  ),
  Item(
    "Figures 14 and 15",
    "Across regions, learners are 20 times as fast as data-parallel training.",
    Conditions(8, "12 B"),
    Source("geo", 1, 3_600_000),
    "speed",
    Conditions(4, "3.6 M", interval=96),
  ),
  Item(
    "Table 15",
    "At equal steps, temporary learners lower the loss.",
    _TABLE_4,
    Source("paper_scavenging", 8, _TINY),
    learners=_DOUBLED,
  ),
  Item(
    "Section 3.1, interval",
    "Doubling H costs little, according to earlier papers.",
    _NO_EXPERIMENT,
    Source("paper_interval", 0, _TINY),
  ),
  Item(
    "Section 3.1, overlap",
    "An overlap of five steps is harmless, according to Streaming DiLoCo.",
    _NO_EXPERIMENT,
    Source("paper_overlap", 0, _TINY),
  ),
  Item(
    "Appendix D.1",
    "Eight learners lose quality if they keep half of their own parameters.",
    _NO_EXPERIMENT,
    Source("paper_blend", 1, _TINY),
  ),
)
SHORT_RUNS: Sequence[Item] = (
  Item(
    "Short Table 2",
    "Eight learners match data-parallel training.",
    _TABLE_2,
    Source("paper_failures", 3, _TINY),
  ),
  Item(
    "Short Table 3",
    _EXPERTS_MATCH,
    _TABLE_3,
    Source("paper_moe", 0, 110_000),
  ),
  Item(
    "Short Table 4",
    _DOUBLING,
    _TABLE_4,
    Source("paper_scavenging", 6, _TINY),
    learners=_DOUBLED,
  ),
  Item(
    "Short Table 6",
    _FINE_TUNED,
    _TABLE_2,
    Source("paper_finetune", 1, _TINY),
  ),
  Item(
    "Short Table 12",
    "The gap closes in a longer run.",
    Conditions(8, "2 B", 130),
    Source("paper_token_budget", 2, _TINY),
  ),
)

NEEDS_ROOT = "geo"  # `ddiloco study paper` leaves it out.
_WITHOUT_ROW = "model_size", "paper_heterogeneity"
CALCULATIONS = [item for item in ITEMS if isinstance(item, Calculation)]
STUDIES = [
  *dict.fromkeys(
    item.source.study
    for item in (*HEADLINE, *ITEMS, *SHORT_RUNS)
    if isinstance(item, Item) and item.source.study != NEEDS_ROOT
  ),
  *_WITHOUT_ROW,
]
