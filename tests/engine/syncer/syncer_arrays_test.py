"""The syncer's arrays: equal bits, what is held, and what is compiled."""

import concurrent.futures
import dataclasses
import functools
import gc
import weakref

import jax
import numpy as np
import pytest

from ddiloco.algo import codecs, partition
from ddiloco.algo.fragments import take
from ddiloco.config import ConfigError
from ddiloco.engine import loading
from ddiloco.engine.compute import JaxCompute
from ddiloco.engine.syncer import arrays as arrays_lib
from ddiloco.engine.syncer import merging
from ddiloco.engine.syncer.arrays import SyncerArrays
from ddiloco.lm.program import LanguageModel
from ddiloco.loop import place
from ddiloco.protocol import wire
from ddiloco.protocol.keys import AnswerId
from ddiloco.protocol.messages import Contribution, Counted
from tests.lm.tiny import count_compilations, tiny_config
from tests.sim import small

HERE = "tests.engine.syncer.syncer_arrays_test"
# Blocks that cross rows; a padded last block, in a tensor that is averaged.
# JAX 0.12 rounds a + b * c differently in rows of 7 than in a flat array, so
# that width has a test of its own.
SHAPES = {"a": (4, 16, 9), "embed": (151,)}


def normal(seed, shapes):
  random = np.random.default_rng(seed)
  tensors = [random.standard_normal(shape, np.float32) for shape in shapes]
  for x in tensors:
    x.reshape(-1)[:70] = -0.0  # more than a block
  return tuple(tensors)


def make_arrays(shapes=SHAPES, fragments=1, **groups):
  config = small.make_config(sync={"num_fragments": fragments}, **groups)
  params = dict(zip(shapes, normal(0, shapes.values()), strict=True))
  layout = loading.lay_out(config, params)
  arrays = SyncerArrays(config, layout, loading.make_codec(config))
  return arrays, list(params.values())


def updates_for(arrays, p=0):
  codec, shapes = arrays._codec, arrays._shapes[p]
  encode, words = jax.jit(codec.encode), np.zeros(5, np.uint32)
  return [
    codecs.to_bytes(encode(codec.init(shapes), normal(m, shapes), words)[0])
    for m in range(1, 7)
  ]


def play_round(arrays, t, updates, p=0):
  for m, update in enumerate(updates):
    assert arrays.inspect(AnswerId(t, m, 1, 1), [p], update)
  counted = [
    Counted(m, 1, 1, (Contribution(p, 0, 3 + m, 2),))
    for m in range(len(updates))
  ]
  first = arrays.pack(arrays.merge(t, p, 0, counted))
  fragment = arrays.merge(t, p, 0, counted)
  assert arrays.pack(fragment) == first  # nothing that is held was consumed
  arrays.close(t, True)
  return fragment


def cut_finely(monkeypatch, values=64):
  """Divides small fragments as large ones are."""
  monkeypatch.setattr(partition, "CHUNK_VALUES_MAX", values)
  monkeypatch.setattr(merging, "THREADS_FROM_VALUES", 0)
  monkeypatch.setattr(arrays_lib, "_THREADS_FROM_BYTES", 0)
  fresh = functools.cache(merging.FragmentRound)
  monkeypatch.setattr(arrays_lib, "fragment_round", fresh)


def history(groups):
  """All bytes of rounds with different numbers of updates."""
  arrays, leaves = make_arrays(**groups)
  arrays.initialise(leaves)
  updates, versions = updates_for(arrays), [arrays.pack(arrays.capture()[0])]
  for t, count in enumerate((4, 1, 3, 6), 1):
    fragment = play_round(arrays, t, updates[:count])
    params, outer, step = packed = arrays.pack(fragment)
    assert [x.shape for x in fragment.params] == list(SHAPES.values())
    assert arrays.checksums(fragment) == tuple(
      (len(data), wire.checksum(data)) for data in (params, outer)
    )
    if step is not None:
      assert arrays.downlink.add(0, versions[-1][0], step) == params
    assert params != versions[-1][0]
    arrays.load(0, params, outer)
    versions.append(packed)
  return versions


def soak(groups):
  return pytest.param(groups, marks=pytest.mark.soak)


@pytest.mark.parametrize(
  "groups",
  [
    {"codec": {"up": "int4", "down": "int4"}, "outer": {"momentum": 0.0}},
    soak({"codec": {"up": "int4", "down": "int4"}, "outer": {"momentum": 0.9}}),
    soak({"codec": {"down": "int4"}, "outer": {"momentum": 0.9, "warmup": 3}}),
    soak({"codec": {"up": "f32", "down": "sign1"}}),
    soak({"codec": {"up": "int2", "down": "topk"}}),
    soak({"codec": {"up": "topk", "down": "f32"}}),
    soak({"codec": {"up": "bf16", "down": "none"}}),
    soak({"codec": {"up": "int8", "down": "e3m0", "rounding": "stochastic"}}),
    soak({"codec": {"down": "int8", "down_error_feedback": False}}),
    soak({"codec": {"down": "int4"}, "merge": {"rda_scope": "row"}}),
    soak({"codec": {"down": "int4"}, "merge": {"rda_scope": "fragment"}}),
    soak(
      {
        "codec": {"down": "int4"},
        "outer": {"restart_every": 2, "momentum": 0.5},
      }
    ),
  ],
  ids=str,
)
def test_blocks_give_the_bits_of_a_whole_fragment(groups, monkeypatch):
  expected = history(groups)
  cut_finely(monkeypatch)
  chunks = make_arrays(**groups)[0]._rounds[0]._chunks
  assert chunks is None if "rounding" in groups["codec"] else len(chunks) > 9
  assert history(groups) == expected


def test_a_large_fragments_bits_do_not_depend_on_its_shapes(monkeypatch):
  def play(shape):
    arrays, leaves = make_arrays(
      {"a": shape, "b": (1024,)},
      codec={"up": "f32", "down": "int4"},
      outer={"momentum": 0.0},
    )
    arrays.initialise(leaves)
    return arrays.pack(play_round(arrays, 1, updates_for(arrays)[:1]))

  cut_finely(monkeypatch, 512)
  assert play((4, 16, 7)) == play((448,))


# --- Compiling ----------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("large", [False, True])
def test_warm_up_needs_no_fragment_and_compiles_once_a_shape(
  large, monkeypatch
):
  if large:
    cut_finely(monkeypatch)
  shape = (3, 64 + large)  # compiled by no other test
  shapes, steps = dict.fromkeys("abc", shape), []
  groups = {"codec": {"up": "int4", "down": "int4"}}
  step = merging.FragmentRound.step
  monkeypatch.setattr(
    merging.FragmentRound,
    "step",
    lambda *args: steps.append(1) or step(*args),
  )
  standby, _ = make_arrays(shapes, 3, **groups)
  with count_compilations() as compiled:
    standby.warm_up()
  assert compiled and not standby.capture()
  assert not steps

  syncer, leaves = make_arrays(shapes, 3, **groups)
  syncer.initialise(leaves)
  updates, steps[:] = updates_for(syncer), []
  with count_compilations() as compiled:
    syncer.warm_up()
    assert not steps
    for count in range(1, 7):
      play_round(syncer, count, updates[:count], count % 3)
    syncer.load(0, *syncer.pack(syncer.capture()[0])[:2])
    play_round(syncer, 7, updates)
  assert not compiled


def test_a_few_programs_serve_every_model():
  def warm_up(shapes):
    config = place.new_config({"sync": {"num_fragments": 2}})
    specs = {str(x): jax.ShapeDtypeStruct(x, np.float32) for x in shapes}
    layout = loading.lay_out(config, specs)
    arrays = SyncerArrays(config, layout, loading.make_codec(config))
    with count_compilations() as compiled:
      arrays.warm_up()
      arrays.initialise([np.zeros(x.shape, "f") for x in layout.tensors])
    return len(compiled)

  assert warm_up([(2048, 2048 + 256 * i) for i in range(4)]) <= 6
  assert warm_up([(256, 1024 + i) for i in range(200)]) <= 1  # for its sample


def test_fragments_may_be_loaded_late_and_by_other_threads():
  shapes = dict.fromkeys("abc", (3, 64))
  first, leaves = make_arrays(shapes, 3)
  first.initialise(leaves)
  stored = {p: first.pack(x)[:2] for p, x in first.capture().items()}
  arrays, _ = make_arrays(shapes, 3)
  arrays.keep([0, 2])
  assert not arrays.capture()
  with concurrent.futures.ThreadPoolExecutor() as pool:
    list(pool.map(lambda p: arrays.load(p, *stored[p]), [2, 0]))
  held = {p: arrays.pack(x)[:2] for p, x in arrays.capture().items()}
  assert held == {0: stored[0], 2: stored[2]}


# --- Initial parameters -------------------------------------------------------


def lm_config(**groups):
  sync = {"num_fragments": 8, "fragmentation": "balanced_sub_tensor"}
  model = {"layers": 2, "scan_layers": True}
  return tiny_config("unread", sync=sync, model=model, **groups)


def expected_params(config):
  model = loading.load_model(config, None, "")
  leaves = jax.device_get(jax.tree.leaves(model.program.params(model.state)))
  return [
    codecs.to_bytes(take(model.layout.pieces(p), leaves))
    for p in range(model.layout.num_fragments)
  ]


def syncer_compute(config, *, creates):
  compute = JaxCompute(config, "", lazy=True)
  compute.without_state(creates=creates)
  return compute


def test_a_shard_creates_a_language_model_without_holding_it(monkeypatch):
  config, owned, made = lm_config(), (0, 4), []
  expected, draw = expected_params(config), LanguageModel.initial_pieces

  def watched(self, pieces):
    values = draw(self, pieces)
    made.extend(map(weakref.ref, values))
    return values

  monkeypatch.setattr(LanguageModel, "initial_pieces", watched)
  monkeypatch.setattr(LanguageModel, "init", lambda self: pytest.fail("init"))
  compute = syncer_compute(config, creates=True)
  arrays = compute.syncer_arrays(new=True)
  assert not made
  largest = max(map(len, expected))
  for p, fragment in arrays.create(owned):
    assert arrays.pack(fragment)[0] == expected[p]
    alive = sum(ref().nbytes for ref in made if ref() is not None)
    assert 0 < alive <= (len(owned) + 1) * largest
  assert p == len(expected) - 1
  assert tuple(arrays.capture()) == owned


class Halved(LanguageModel):
  """Inherits `initial_pieces`, which no longer describes its `init`."""

  def init(self):
    state = super().init()
    return state._replace(params=jax.tree.map(lambda x: x / 2, state.params))


def halved(config, learner, *, cache_dir):
  mesh = loading.load_program(lm_config(), learner, cache_dir).mesh
  return Halved(config, learner, mesh, cache_dir)


def test_a_subclass_with_its_own_init_starts_from_that():
  config = dataclasses.replace(lm_config(), program=HERE + ":halved")
  arrays = syncer_compute(config, creates=True).syncer_arrays(new=True)
  found = [arrays.pack(x)[0] for x in arrays.capture().values()]
  assert found == expected_params(config) != expected_params(lm_config())


def test_wrong_pieces_are_refused(monkeypatch):
  monkeypatch.setattr(LanguageModel, "initial_pieces", lambda *_: [np.ones(2)])
  arrays = syncer_compute(lm_config(), creates=True).syncer_arrays(new=True)
  with pytest.raises(ConfigError, match=r"initial_pieces.*float64\[2\]"):
    next(arrays.create([0]))


STATES = []  # weak references to the arrays that `Plain.init` has computed


class Plain:
  """A program with `init` alone, which may need to see numbers."""

  samples_per_step = 1
  with_params = batch = tokens = step = None

  def __init__(self, config, learner, *, cache_dir):
    self._concrete = config.options["concrete"]

  def init(self):
    params = {x: jax.numpy.full((3, 5), float(ord(x))) for x in "abc"}
    if self._concrete:
      assert params["a"][0, 0].tolist() == ord("a")
    state = params, jax.numpy.zeros(7)
    if not isinstance(state[1], jax.core.Tracer):
      STATES.extend(map(weakref.ref, jax.tree.leaves(state)))
    return state

  def params(self, state):
    return state[0]


@pytest.mark.slow
@pytest.mark.parametrize("concrete", [False, True])
@pytest.mark.parametrize("creates", [False, True])
def test_the_state_of_any_program_is_not_kept(creates, concrete):
  config = dataclasses.replace(
    small.make_config(), program=HERE + ":Plain", options={"concrete": concrete}
  )
  expected, whole = expected_params(config), JaxCompute(config, "")
  STATES.clear()
  compute = syncer_compute(config, creates=creates)
  assert compute.layout_json == whole.layout_json
  assert len(STATES) == (4 if creates or concrete else 0)  # run once, or not
  assert not compute.syncer_arrays(new=False).capture()
  arrays = compute.syncer_arrays(new=True)  # a standby may have to create it
  assert [arrays.pack(x)[0] for _, x in arrays.create([1])] == expected
  gc.collect()
  assert STATES and all(ref() is None for ref in STATES)
  assert list(arrays.capture()) == [1]
