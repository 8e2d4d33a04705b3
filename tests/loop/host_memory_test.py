"""What a joined loop holds in memory, and the warning for a small host."""

import gc
import threading
import weakref

import jax
import numpy as np
import pytest

import ddiloco
from ddiloco.engine.arrays.placing import fragment_of
from ddiloco.loop import host_memory, place, program
from ddiloco.loop.observers import LoopStep
from ddiloco.loop.ties import Ties
from ddiloco.loop.trees import Tree, is_replicated, numeric_leaves
from tests.loop.arrays_test import FORMS
from tests.loop.own_loop import SETTINGS, train

MEMINFO = {"proc/meminfo": "MemTotal: 99 kB\nMemAvailable:   8 kB\n"}
V2 = {
  "proc/self/cgroup": "0::/job/step\n",
  "sys/fs/cgroup/job/step/memory.max": "max\n",
  "sys/fs/cgroup/job/memory.max": "5000\n",
  "sys/fs/cgroup/job/memory.stat": "anon_thp 7\nanon 1000\nfile 3000\n",
}
V1 = {
  "proc/self/cgroup": "5:cpu:/\n4:memory:/docker/hidden\n",
  "sys/fs/cgroup/memory/memory.limit_in_bytes": "3000\n",
  "sys/fs/cgroup/memory/memory.stat": "total_rss 1000\n",
}


@pytest.mark.parametrize(
  "files, available",
  [({}, None), (MEMINFO, 8192), (MEMINFO | V2, 4000), (MEMINFO | V1, 2000)],
)
def test_the_tightest_limit_counts(tmp_path, files, available):
  for name, text in files.items():
    (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
    (tmp_path / name).write_text(text)
  assert host_memory.measure_available(tmp_path) == available


@pytest.mark.parametrize(
  "tensors, available, has_syncer, remedy",
  [
    (100, None, True, ""),
    (100, 32e9, True, ""),
    (4, 32e9, True, "syncer=False"),
    (100, 16e9, False, ""),
    (100, 16e9, True, "syncer=False"),
    (100, 6e9, True, "adapters"),
  ],
)
def test_a_small_host_is_told_the_remedy(
  monkeypatch, caplog, tensors, available, has_syncer, remedy
):
  monkeypatch.setattr(host_memory, "measure_available", lambda: available)
  tensor = np.broadcast_to(np.float16(0), (1000 // tensors, 10**6))
  leaves = {f"w{i}": tensor for i in range(tensors)}
  tree = Tree(leaves, "", replicated=False, collective=False)
  host_memory.warn_if_short(place.new_config({}), tree, leaves, has_syncer)
  assert remedy in caplog.text and bool(caplog.text) == bool(remedy)


@pytest.mark.parametrize("dtype, need", [("f4", 11), (jax.numpy.bfloat16, 13)])
def test_the_need_includes_the_last_steps_copy(dtype, need):
  leaves = {"w": np.zeros(1000, dtype)}
  tree = Tree(leaves, "", replicated=False, collective=False)
  estimate = host_memory.estimate_need(place.new_config({}), tree, leaves)
  assert estimate.learner == 1000 * need


@pytest.mark.parametrize("model_bytes, count", [(10**8, 0), (10**9, 8)])
def test_only_a_large_model_has_its_heap_trimmed(
  monkeypatch, model_bytes, count
):
  threads, trimmer = [], host_memory.HeapTrimmer(model_bytes)
  monkeypatch.setattr(
    host_memory.memory, "release", lambda: threads.append(threading.get_ident())
  )
  for t in range(25):
    trimmer.after_step(LoopStep({}, round=t, interval=24))
    if trimmer._trim:
      trimmer._trim.result()
  trimmer.close(has_failed=False)
  assert len(threads) == count and threading.get_ident() not in threads


@pytest.mark.parametrize("form", ["bf16", "numpy", "pmap", "explicit"])
def test_a_download_replaces_the_initial_copy(form):
  params = FORMS[form]()
  leaves = numeric_leaves(params)
  replicated = is_replicated(leaves, None)
  tree = Tree(params, "", replicated=replicated, collective=False)
  tensors = tree.tensors(leaves, tree.homes(leaves))
  config = place.new_config({"sync": {"num_fragments": 3}})
  compute = program.OwnCompute(config, 0, tensors, (tree, leaves, Ties(())))
  layout, copy = compute.model.layout, weakref.ref(tensors["a"])
  expected = [fragment_of(layout, tensors, p) for p in range(3)]
  compute.free_initial()
  data = [compute.initial(0, p) for p in range(3)]
  assert copy() is None and data == expected
  placed = compute.placed(0, compute.fresh(0), data)
  assert not data
  assert [fragment_of(layout, placed, p) for p in range(3)] == expected


@pytest.mark.live
@pytest.mark.slow
def test_one_copy_is_left_after_the_block(tmp_path, monkeypatch, caplog):
  monkeypatch.setattr(host_memory, "measure_available", lambda: 0)
  params = [jax.numpy.full((37, 41), x, "f4") for x in (1, 2)]
  gc.disable()
  try:
    with ddiloco.join(tmp_path, params, learner=0, **SETTINGS) as island:
      log = next(tmp_path.glob("logs/standby-*.log")).read_text()
      assert "continues from round 0" in log, "the syncer has compiled"
      params = train(island, island.params, 12)
    params = island.params
    arrays = [x for x in jax.live_arrays() if x.shape == (37, 41)]
    assert len({x.unsafe_buffer_pointer() for x in arrays}) == len(params)
  finally:
    gc.enable()
  assert island.round and "may run out of memory" in caplog.text
