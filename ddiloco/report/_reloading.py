"""The part of a followed run's page that makes a browser load it again."""

import datetime

_STALE_PAUSES = 5
_STALE_MIN_S = 120

# It runs once the charts are drawn. The browser's history entry carries the
# reader's zoom, open tables and position over to the next version of the page.
# The position is that of a heading, because the text above it may grow.
_SCRIPT = """
addEventListener("load", () => {
  const notice = document.querySelector("[data-written]");
  const {written, pause, stale} = notice.dataset;
  if (Date.now() / 1000 - written > stale) {
    notice.className = "warnings";
    notice.append(" It is out of date: the command has ended, or cannot read" +
      " the run.");
  }
  const view = history.state || {zoom: {}, open: []};
  const tables = [...document.querySelectorAll("details")];
  tables.forEach((table, i) => { table.open = Boolean(view.open[i]); });
  for (const chart of document.querySelectorAll(".js-plotly-plot")) {
    const name = chart.parentNode.querySelector("h2").textContent;
    if (view.zoom[name]) Plotly.relayout(chart, view.zoom[name]);
    chart.on("plotly_relayout", () => {
      view.zoom[name] = {};
      for (const [key, axis] of Object.entries(chart.layout)) {
        if (/^[xy]axis/.test(key) && axis.autorange === false) {
          view.zoom[name][key + ".range"] = axis.range;
        }
      }
    });
  }
  const headings = [...document.querySelectorAll("h2")];
  const offset = heading => heading.getBoundingClientRect().top;
  const kept = headings.find(x => x.textContent === view.heading);
  if (kept) scrollBy(0, offset(kept) - view.offset);
  setTimeout(() => {
    view.open = tables.map(table => table.open);
    const next = headings.find(x => offset(x) >= 0) || headings.at(-1);
    const anchor = scrollY ? next : undefined;
    view.heading = anchor?.textContent;
    view.offset = anchor && offset(anchor);
    history.scrollRestoration = anchor ? "manual" : "auto";
    history.replaceState(view, "");
    location.reload();
  }, 1000 * pause);
});
"""


def render_notice(unix_s: float, pause_s: float) -> str:
  """Returns HTML that says when the page was written, and reloads it."""
  written = datetime.datetime.fromtimestamp(unix_s, datetime.UTC)
  stale_s = max(_STALE_PAUSES * pause_s, _STALE_MIN_S)
  return (
    f'<section class="small" data-written="{unix_s:.0f}" '
    f'data-pause="{max(pause_s, 1):.0f}" data-stale="{stale_s:.0f}">'
    f"ddiloco report --follow wrote this page at {written:%Y-%m-%d %H:%M:%S} "
    "UTC. It reloads by itself until the run ends.</section>\n"
    f"<script>{_SCRIPT}</script>\n"
  )
