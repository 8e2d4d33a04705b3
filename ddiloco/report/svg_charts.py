"""Draws SVG charts that are as wide as one column of a paper.

Their labels stay text, so a drawing program can edit them. Matplotlib takes
half a second to import, so only a function that draws imports it.
"""

import io
import textwrap
import warnings
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
  from matplotlib.axes import Axes

# Okabe and Ito's palette, which readers with colour blindness can tell apart.
_BLUE, _RED, _GREEN, _ORANGE = "#0072B2", "#D55E00", "#009E73", "#E69F00"
_COLOURS = _BLUE, _RED, _GREEN, _ORANGE, "#CC79A7", "#56B4E9"
_DASHES = "-", "--", "-.", ":"  # These keep lines apart in a grey print.
LINES_MAX = len(_COLOURS)  # More lines than these repeat a colour.

_WIDTH_IN, _PLOT_IN, _AXIS_IN, _TEXT_LINE_IN = 3.4, 2.3, 0.6, 0.15
_LEGEND_CHARACTERS, _ROW_CHARACTERS = 42, 32
_MARKED_POINTS_MAX = 20
_STYLE = {
  "font.size": 8,
  "axes.spines.top": False,
  "axes.spines.right": False,
  "axes.axisbelow": True,
  "axes.formatter.useoffset": False,
  "grid.color": "#e5e5e5",
  "svg.fonttype": "none",
  "svg.hashsalt": "ddiloco",  # The same data then gives the same file.
  "text.parse_math": False,
}

Line = Sequence[Sequence[float]]  # of (x, y), or of (x, y, lowest y, highest y)
Span = Sequence[float]  # a beginning and an end


class Row(NamedTuple):
  """A mean with its interval, and the values that it was calculated from."""

  label: str
  summary: str  # It is shown at the right edge.
  values: Sequence[float] = ()
  mean_and_ends: Sequence[float] = ()
  caveat: str = ""  # It is shown below the label, and colours the interval.


def draw_lines(lines: Mapping[str, Line], x_title: str, y_title: str) -> str:
  """Returns a chart with a legend. Each line needs at least one point."""
  names = [textwrap.fill(name, _LEGEND_CHARACTERS) for name in lines]

  def draw(axes: Axes) -> None:
    handles = []
    for i, line in enumerate(lines.values()):
      xs, ys, *band = zip(*line, strict=True)
      colour = _COLOURS[i % len(_COLOURS)]
      handles += axes.plot(
        xs,
        ys,
        color=colour,
        linestyle=_DASHES[i % len(_DASHES)],
        linewidth=1.2,
        marker="o" if len(xs) <= _MARKED_POINTS_MAX else "",
        markersize=2,
      )
      if band:
        low, high = band
        axes.fill_between(xs, low, high, color=colour, alpha=0.2, linewidth=0)
    axes.set(xlabel=x_title, ylabel=y_title)
    axes.locator_params(axis="x", nbins=5)
    axes.grid()
    axes.legend(
      handles,
      names,
      loc="lower left",
      bbox_to_anchor=(0, 1),
      borderaxespad=0,
      frameon=False,
      labelspacing=0.25,
    )

  legend_lines = sum(name.count("\n") + 1 for name in names)
  return _render(draw, _PLOT_IN + _TEXT_LINE_IN * legend_lines)


def draw_rows(rows: Sequence[Row], title: str, *, marks_zero: bool) -> str:
  """Returns a chart in which each row's label stands above its interval."""
  labels = [
    f"{textwrap.fill(x.label, _ROW_CHARACTERS)}\n{x.caveat}".strip()
    for x in rows
  ]
  heights = [label.count("\n") + 2.3 for label in labels]  # in lines of text

  def draw(axes: Axes) -> None:
    top = 0.0
    for row, label, height in zip(rows, labels, heights, strict=True):
      axes.axhline(top, color="#bbb", linewidth=0.4)
      _write_above(axes, top + 0.25, label, row.summary)
      top += height
      y, colour = top - 0.65, _RED if row.caveat else _BLUE
      axes.plot(row.values, [y] * len(row.values), "|", color="#888", ms=5)
      if row.mean_and_ends:
        mean, *ends = row.mean_and_ends
        axes.plot(ends, [y, y], color=colour, linewidth=1.5)
        axes.plot(mean, y, "o", color=colour, ms=4)
    if marks_zero:
      axes.axvline(0, color="black", linewidth=0.8, zorder=1)
    _finish_rows(axes, top, title)

  return _render(draw, _AXIS_IN + _TEXT_LINE_IN * sum(heights))


def draw_timelines(runs: Mapping[str, Sequence[Sequence[Span]]]) -> str:
  """Returns a bar for each learner of each run, with its steps in seconds."""

  def draw(axes: Axes) -> None:
    top = 0.0
    for name, learners in runs.items():
      _write_above(axes, top, name, "")
      top += 1
      for steps in learners:
        spans = [(begin, end - begin) for begin, end in steps]
        axes.broken_barh([(0, steps[-1][1])], (top, 0.8), color=_ORANGE)
        axes.broken_barh(spans, (top, 0.8), fc=_GREEN, ec="white", lw=0.3)
        top += 1
    _finish_rows(axes, top, "time in the window, s")

  lines = sum(1 + len(learners) for learners in runs.values())
  return _render(draw, _AXIS_IN + _TEXT_LINE_IN * lines)


def _write_above(axes: Axes, top: float, left: str, right: str) -> None:
  """Writes two texts at the edges of a row."""
  for x, side, text in (0, "left", left), (1, "right", right):
    axes.text(
      x,
      top,
      text,
      transform=axes.get_yaxis_transform(),
      ha=side,
      va="top",
      bbox={"facecolor": "white", "linewidth": 0, "pad": 0.5},
    )


def _finish_rows(axes: Axes, bottom: float, title: str) -> None:
  axes.set(xlabel=title, ylim=(bottom, 0), yticks=[])
  axes.spines["left"].set_visible(False)
  axes.locator_params(axis="x", nbins=5)
  axes.grid(axis="x")


def _render(draw: Callable[[Axes], None], height_in: float) -> str:
  """Returns the SVG file of one drawing, whatever the user's own style is."""
  import matplotlib.figure
  import matplotlib.style

  file = io.StringIO()
  with (
    matplotlib.style.context(["default", _STYLE]),
    warnings.catch_warnings(),
  ):
    # The viewer's fonts show the text, and Matplotlib's only measures it.
    warnings.filterwarnings("ignore", r"Glyph \d+ .*missing from font")
    figure = matplotlib.figure.Figure((_WIDTH_IN, height_in))
    draw(figure.add_subplot())
    figure.tight_layout(pad=0.5)
    figure.savefig(file, format="svg", metadata={"Date": None, "Creator": None})
  return file.getvalue()
