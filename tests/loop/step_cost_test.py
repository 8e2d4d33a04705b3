"""What a JAX loop's step costs depends on the due fragment alone."""

import threading
import weakref

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from ddiloco.algo import fragments, packing
from ddiloco.loop import freeing
from ddiloco.loop.pieces import LeafPieces
from ddiloco.loop.trees import Tree
from tests.algo.arrays import bits, draw

SHAPES = [(4, 32), (64,), (7,), (4, 32), (3, 50)]


def make_pieces(leaves):
  tree = Tree(leaves, "", replicated=False, collective=False)
  layout = fragments.make_layout(leaves, 1, "balanced_tensor")
  homes = list(tree.homes(tree.leaves(leaves)).values())
  return tree, LeafPieces(packing.Packing(layout, 64), homes)


def test_fragments_with_the_same_shapes_share_one_call_each_way(monkeypatch):
  tensors = jax.device_put(list(draw([(64,), (2, 64), (2, 64), (64,)])))
  layout = fragments.make_layout(tensors, 2, "balanced_tensor")
  assert layout.shapes(0) != layout.shapes(1)
  programs, packed = [], packing.Packing(layout, 64)
  for name in "_jit_packer", "_jit_unpacker":
    make = getattr(packing, name)
    note = lambda *x, make=make: programs.append(make(*x)) or programs[-1]  # noqa: E731
    monkeypatch.setattr(packing, name, note)
  for p in range(2):
    pieces = [tensors[x.tensor] for x in layout.pieces(p)]
    assert bits(list(packed.unpack(p, packed.pack(p, pieces)))) == bits(pieces)
  assert len(programs) == 4 and programs[:2] == programs[2:]


def offload(x):
  return jax.device_put(x, x.sharding.with_memory_kind("pinned_host"))


def commit(x):
  return jax.device_put(x, x.sharding)


@pytest.mark.parametrize(
  "change, count",
  [
    (commit, 5),
    (commit, 1),
    (lambda x: x.astype(jnp.bfloat16), 5),
    (offload, 1),
    (np.asarray, 1),
  ],
)
def test_leaves_keep_forms_that_they_get_in_a_later_step(change, count):
  leaves = jax.device_put(list(draw(SHAPES)))
  tree, pieces = make_pieces(leaves)

  def describe(x):
    where = getattr(x, "sharding", None), getattr(x, "committed", None)
    return type(x), x.dtype, *where, np.asarray(x).tobytes()

  for step in range(6):
    if step == 3:
      leaves[:count] = map(change, leaves[:count])
    tree.leaves(leaves)
    pieces.expect(tree.signature)
    before = list(map(describe, leaves))
    arrays = pieces.take(0, leaves)
    assert all(x.committed and x.dtype == np.float32 for x in arrays)
    pieces.put(0, leaves, arrays)
    assert list(map(describe, leaves)) == before


def test_only_small_leaves_are_freed_in_a_thread(monkeypatch):
  monkeypatch.setattr(freeing, "_BYTES_MAX", 4 * 40)
  shapes = {"large": (2,)} | {str(i): (1,) for i in range(40)}
  freer, threads = freeing.Freeing(shapes), {}
  is_running, may_end = threading.Event(), threading.Event()

  def note(key):
    threads[key] = threading.current_thread()
    if threads[key] is not threading.main_thread():
      is_running.set()
      may_end.wait()

  for step in range(2):
    leaves = {path: np.zeros(x) for path, x in shapes.items()}
    for path in leaves:
      weakref.finalize(leaves[path], note, (step, path))
    freer.hold(leaves)
    del leaves
    freer.start()
    assert is_running.wait(60)
  may_end.set()
  freer._last.result()
  late = {k for k, x in threads.items() if x is not threading.main_thread()}
  # The second step finds the thread busy, and so it frees its leaves itself.
  assert len(threads) == 82 and late == {(0, str(i)) for i in range(40)}
