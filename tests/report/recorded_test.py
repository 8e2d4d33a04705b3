"""A run's figures reach its event log, its metrics, its rows and its page."""

import collections
import dataclasses
import re

import numpy as np
import pytest

from ddiloco.engine.actor import TapeWriter
from ddiloco.report import scope, stored_logs
from ddiloco.report.tables import make_tables
from tests.report.whole_page import Page
from tests.sim import runs
from tests.sim.small import make_config

SCALARS = collections.defaultdict(dict)  # the syncer's, by round


def record(actor):
  """A `live.metrics`."""
  return lambda values, t: actor == "syncer" and SCALARS[t].update(values)


def read_updates(store, workdir, window=":"):
  """Returns a row for each update, with its round's figures; NaN is None."""
  tables = make_tables(
    scope.load(store, workdir, stored_logs.parse_bounds(window)).run
  )
  rounds = {row["round"]: row for row in list_rows(tables.rounds)}
  return [rounds[row["round"]] | row for row in list_rows(tables.updates)]


def list_rows(table):
  columns = [np.where(x == x, x.astype(object), None) for x in table.values()]
  rows = zip(*columns, strict=True)
  return [dict(zip(table, row, strict=True)) for row in rows]


@pytest.fixture(scope="module")
def run(tmp_path_factory):
  workdir = tmp_path_factory.mktemp("run")
  config = make_config(
    live={"metrics": f"{__name__}:record"},
    outer={"momentum": 0.0, "learning_rate": 0.5},
  )
  faults = "at round 10 nan learner 1; at round 30 kill syncer for 0.5s"
  with pytest.MonkeyPatch.context() as patch:
    patch.setattr(TapeWriter, "_pack_segments", 7)
    store = runs.train(workdir, config, faults=faults, seed=1)
  assert store.list("tape/packs/syncer.1/") and store.list("tape/syncer.2/")
  return store, workdir, read_updates(store, workdir)


def test_every_round_keeps_its_figures_after_compaction(run):
  *_, rows = run
  merged = collections.defaultdict(list)
  for row in rows:
    if row["merged"]:
      merged[row["round"]].append(row)
  assert list(merged) == list(range(1, 61))
  assert {len(x) for x in merged.values()} == {1, 2}
  for first, *others in merged.values():
    # Plain SGD at a rate of 0.5, and one update is its own merge.
    step = pytest.approx(first["merged_norm"] / 2, rel=1e-3)
    assert first["outer_step_norm"] == step
    alone = first["cosine"], first["norm"] / first["merged_norm"]
    assert (alone == pytest.approx((1, 1), abs=1e-5)) == (not others)


def test_a_refused_update_has_a_row(run):
  *_, rows = run
  refused = [x for x in rows if x["refusal"] == "non_finite"]
  assert refused
  for row in refused:
    assert (row["learner"], row["norm"], row["cosine"]) == (1, None, None)


def test_a_window_has_the_same_rows(run):
  store, workdir, rows = run
  inside = [x for x in rows if 25 <= x["round"] <= 40]
  assert read_updates(store, workdir, "25:40") == inside


def test_the_metrics_show_the_same_numbers(run):
  _, workdir, rows = run
  names = {"norm": "update_norm", "cosine": "update_cosine"}
  names |= {x: x for x in ("loss", "gradient_norm", "compression_error")}
  assert len(SCALARS) >= 59  # The killed syncer may not have seen its commit.
  for row in (x for x in rows if x["round"] in SCALARS):
    scalars, who = SCALARS[row["round"]], f"learner-{row['learner']}"
    assert scalars["round/outer_step_norm"] == row["outer_step_norm"]
    if row["refusal"]:
      assert scalars[f"updates_refused/{who}"] >= 1
      continue
    for key, name in names.items():
      assert scalars.get(f"{name}/{who}") == row[key]
  files = (workdir / "tensorboard/syncer").iterdir()
  assert any(b"update_cosine/learner-1" in x.read_bytes() for x in files)


def test_the_page_has_the_charts_and_no_false_alarm(run):
  _, workdir, _ = run
  page = Page((workdir / "report.html").read_text())
  assert "Norms of the updates" in page.text
  assert "Agreement of the updates" in page.text
  assert not [x for x in runs.summary(workdir)["warnings"] if " loss " in x]


def test_merged_updates_have_their_learners_figures(run):
  *_, rows = run
  assert all(x["loss"] > 0 for x in rows if x["merged"])


def train_with_spike(workdir, **options):
  """Returns the updates and warnings of a run whose learner 1 jumps."""
  config = make_config(learners={"count": 3, "slowdown": (1.0,)})
  config = dataclasses.replace(config, options=options)
  rows = read_updates(runs.train(workdir, config, seed=1), workdir)
  largest = max(rows, key=lambda x: x["norm"] or 0)
  assert largest["learner"] == 1
  assert largest["norm"] > 100 * largest["merged_norm"]
  warnings = runs.summary(workdir)["warnings"]
  assert not [x for x in warnings if "learner 0" in x or "learner 2" in x]
  assert not [x for x in warnings if "learner 1" in x and "latency" in x]
  return rows, warnings


@pytest.mark.soak
def test_a_learner_that_computes_garbage_is_named(tmp_path):
  rows, warnings = train_with_spike(tmp_path, spike_from=24)
  assert {x["learner"] for x in rows if x["refusal"] == "outlier"} == {1}
  (named,) = [x for x in warnings if "refused as outliers" in x]
  assert named.startswith("learner 1 was told to restart")
  assert "learner 1, refused" in (tmp_path / "report.html").read_text()


@pytest.mark.soak
def test_a_warning_gives_the_largest_excess_of_limited_updates(tmp_path):
  # The learner drops this jump with one update of each of its three fragments.
  rows, warnings = train_with_spike(tmp_path, spike_at=25)
  refused = [x for x in rows if x["refusal"] == "outlier"]
  assert [(x["learner"], x["round"]) for x in refused] == [
    (1, t) for t in (25, 26, 27)
  ]
  (named,) = [x for x in warnings if "as large as expected" in x]
  assert named.startswith("learner 1 had 3 of its 60 updates scaled down")
  assert "refused for their size" in named
  (excess,) = re.findall(r"([\d,.]+) times as large", named)
  assert float(excess.replace(",", "")) > 100_000


def test_the_decisions_replay(run):
  result = runs.replay(run[0], decisions_only=True)
  assert (result["matched"], result["first_mismatch"]) == (60, None)
