"""A loop whose steps undo the merges is told so, and no other loop is."""

import contextlib
import json
import time

import jax.numpy as jnp
import numpy as np
import pytest

import ddiloco
from ddiloco.live import workdir as workdir_lib
from ddiloco.live._loop.write_check import WriteCheck
from ddiloco.live.watch import Watch
from ddiloco.report import _undone_merges
from tests.live.own_loop import SETTINGS

WARNING = "steps undid the merges"


@pytest.mark.parametrize("convert", [np.asarray, jnp.asarray])
@pytest.mark.parametrize(
  "write, has_master, is_named",
  [
    (9, True, True),
    (9, False, False),
    (-1, False, False),
    (np.nan, True, False),
  ],
)
def test_only_a_jump_back_is_named(
  tmp_path, caplog, convert, write, has_master, is_named
):
  """A step adds 1, so healthy training undoes a write of -1 exactly."""
  with contextlib.closing(workdir_lib.open_exchange(str(tmp_path))) as exchange:
    exchange.put("loop/undone.x.1", b"garbage")
    check, w = WriteCheck(exchange, 3, {"w": (40, 50)}), np.zeros((40, 50), "f")
    for t in range(60):
      w = np.full_like(w, t) if has_master else w + 1
      check.begin_turn({"w": convert(w)})
      w = w if t % 4 else w + write
      check.end_turn({"w": convert(w)}, t)
    check.finish()
    assert list(_undone_merges.find(exchange)) == [3] * is_named
  assert caplog.text.count(WARNING) == is_named


@pytest.mark.live
@pytest.mark.soak
@pytest.mark.long
def test_the_log_the_status_and_the_report_name_it(tmp_path, caplog):
  master = jnp.zeros((8, 8))
  settings = SETTINGS | {"outer": {"learning_rate": 0.3}}
  settings["sync"] = {"num_fragments": 1, "interval_steps": 8}
  with ddiloco.join(
    tmp_path, master, stop={"rounds": 200}, **settings
  ) as island:
    while not island.over:
      time.sleep(0.02)
      island.step(jnp.copy(master := master + 0.01), tokens=1)
  assert caplog.text.count(WARNING) == 1 and "master weights" in caplog.text
  url = workdir_lib.exchange_url(tmp_path, "")
  with contextlib.closing(workdir_lib.open_exchange(url)) as exchange:
    watch = Watch(exchange)
    assert WARNING in watch.look()
  (problem,) = [x for x in watch.problems if x.kind == "undone_merges"]
  assert not problem.current, "status must keep its exit code"
  summary = json.loads((tmp_path / "summary.json").read_text())
  assert sum(WARNING in x for x in summary["warnings"]) == 1
  assert WARNING in (tmp_path / "report.html").read_text()
