"""The SVG charts of studies and notebooks."""

import re
from xml.etree import ElementTree

import matplotlib
import pytest

from ddiloco.report import svg_charts

ODD_NAMES = "<a> & b", "$5 or $6", "_hidden", "学習器"


def read_texts(chart):
  """Returns each line of text with its attributes."""
  found = ElementTree.fromstring(chart).findall(".//{*}text")
  return {x.text: x.attrib for x in found}


def test_a_point_lies_at_its_tick():
  chart = svg_charts.draw_lines({"a": [(0, 1), (2000, 3), (5000, 5)]}, "", "")
  marks = ElementTree.fromstring(chart).findall(".//{*}use")
  _, middle, _, _ = (x for x in marks if "#0072b2" in x.get("style"))
  tick = float(read_texts(chart)["2000"]["x"])
  assert float(middle.get("x")) == pytest.approx(tick, abs=0.01)


def test_names_stay_text():
  lines = {name: [(0, 0)] for name in ODD_NAMES}
  rows = [svg_charts.Row(name, "diverged") for name in ODD_NAMES]
  for chart in (
    svg_charts.draw_lines(lines, "x", "y"),
    svg_charts.draw_rows(rows, "x", marks_zero=True),
    svg_charts.draw_timelines({name: [[(0, 1)]] for name in ODD_NAMES}),
  ):
    assert read_texts(chart).keys() >= set(ODD_NAMES)


def test_a_chart_fits_a_column_whatever_the_users_style_is():
  lines = {"a long name " * 8: [(0, 1, 0.5, 2), (1, 2, 1, 3)]}
  chart = svg_charts.draw_lines(lines, "x", "y")
  assert ElementTree.fromstring(chart).get("width") == "244.8pt"  # 3.4 inches
  assert set(re.findall(r"font-size: (\d+)px", chart)) == {"8"}
  assert max(map(len, read_texts(chart))) <= 42
  with matplotlib.rc_context({"font.size": 30, "text.usetex": True}):
    assert svg_charts.draw_lines(lines, "x", "y") == chart
