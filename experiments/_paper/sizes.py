"""Plots our gaps to data-parallel training beside those of larger models."""

from collections.abc import Callable, Mapping, Sequence

from ddiloco.report import _line_charts

from .. import pages
from .items import Source

Reader = Callable[[str], pages.Results | None]

# Scaling Laws for DiLoCo (arXiv 2503.09799): parameters, and the gap in %.
_SCALING_LAWS = (
  (35e6, 3.9),
  (90e6, 3.1),
  (180e6, 2.3),
  (335e6, 2.0),
  (550e6, 1.7),
  (1.3e9, 1.3),
  (2.4e9, 1.1),
)
_THEIRS = "DiLoCo scaling laws: 8 learners, H = 30, 20 tokens per parameter"
OURS: Mapping[str, Sequence[Source]] = {
  "ours, the paper's method: 4 learners, 2.5 to 5 tokens per parameter": [
    Source("paper_scale", i, size)
    for i, size in enumerate((100_000, 240_000, 800_000))
  ],
  "ours, the paper's method: 8 learners, 20 tokens per parameter": [
    Source("model_size", i, size)
    for i, size in enumerate((20_000, 45_000, 100_000))
  ],
  "ours, the paper's method: 8 learners, 200 tokens per parameter": [
    Source("table_2", 3, 20_000)
  ],
  "ours, the defaults: 8 learners, 200 tokens per parameter": [
    Source("headline", 2, 20_000)
  ],
}


def draw(read: Reader) -> str:
  """Returns the plot, with the studies that have been run at full length."""
  lines: dict[str, list[tuple[float, float]]] = {_THEIRS: [*_SCALING_LAWS]}
  for name, sources in OURS.items():
    for source in sources:
      results = read(source.study)
      claim = pages.load(source.study)[0].claims[source.claim]
      gap = pages.assess(results, claim).mean
      if results and gap is not None and not results.get("quick"):
        lines.setdefault(name, []).append((source.parameters, gap))
  return _line_charts.draw_lines(
    lines, "parameters", "loss above data-parallel training, %", log_x=True
  )
