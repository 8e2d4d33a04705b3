"""A loop's leaves go through updates and commits as they are."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import jax_utils
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from ddiloco.algo import codecs
from ddiloco.config import ConfigError
from ddiloco.loop import initial, place, ties
from ddiloco.loop import program as program_lib
from ddiloco.loop.timing import DispatchLimiter, make_marker, metrics_of
from ddiloco.loop.trees import Tree, is_replicated, numeric_leaves
from ddiloco.protocol.learner_types import ApplyFragments, Encode, Step
from ddiloco.protocol.messages import Contribution

FRAGMENTS = 3  # of two tensors, so both are cut
VALUES = {
  "a": np.arange(32, dtype=np.float32).reshape(4, 8) / 8,
  "b": np.arange(32, dtype=np.float32).reshape(4, 8) / -4,
}


class Learner:
  """A loop's arrays, and a syncer that is done by hand."""

  def __init__(self, params, fragments=FRAGMENTS, **sync):
    config = place.new_config(
      {
        "sync": {"num_fragments": fragments, **sync},
        "codec": {"up": "f32", "down": "none"},
      }
    )
    leaves = numeric_leaves(params)
    replicated = is_replicated(leaves, None)
    self.tree = tree = Tree(params, "", replicated=replicated, collective=False)
    self.ties = ties.Ties(ties.find_ties(leaves, tree.merged))
    tensors = tree.tensors(leaves, tree.homes(leaves))
    state = jax.tree.map(jnp.copy, tensors)
    loop = tree, leaves, self.ties
    self.compute = program_lib.OwnCompute(config, 0, tensors, loop)
    self.arrays = self.compute.learner_arrays(0, state)
    self.fragments, self.steps, self.round = range(fragments), 0, 0
    self.arrays.warm_up(0)

  @property
  def params(self):
    return self.tree.build(self.compute.leaves)

  def step(self, train):
    self.steps += 1
    turn = self.arrays.step(Step(self.steps, 0, 0, 0))
    turn.tensors, turn.metrics = self.tree.leaves(train(self.params)), {}
    self.arrays.finish(turn)

  def gradient(self, p):
    self.round += 1
    command = Encode(self.round, 1, (Contribution(p, 0, 1, 1),), 0, 0, 0, 0)
    data = self.arrays.part(self.arrays.encode(command))
    return codecs.unpack(codecs.f32_specs(self.arrays.shapes(p)), data)

  def merge(self, rate, fragments=None):
    for p in fragments or self.fragments:
      pairs = zip(self.gradient(p), self.arrays.anchors[p], strict=True)
      new = [np.asarray(a) - np.float32(rate) * g for g, a in pairs]
      self.arrays.receive(self.round, p, new)
      self.arrays.apply(ApplyFragments(self.round, (p,)))


def add(amount):
  return lambda params: jax.tree.map(lambda x: x + amount, params)


def rows(mesh):
  return jax.device_put(VALUES, NamedSharding(mesh, P("x")))


def auto_mesh():
  return Mesh(jax.devices()[:2], "x")


def offload(params):
  def move(x):
    return jax.device_put(x, x.sharding.with_memory_kind("pinned_host"))

  return jax.tree.map(move, params)


FORMS = {
  "uncommitted": lambda: jax.tree.map(jnp.array, VALUES),
  "another device": lambda: jax.device_put(VALUES, jax.devices()[1]),
  "bf16": lambda: jax.tree.map(jnp.bfloat16, rows(auto_mesh())),
  "numpy": lambda: {"a": VALUES["a"], "b": VALUES["b"].astype(np.float64)},
  "explicit": lambda: rows(jax.make_mesh((2,), ("x",))),
  "pmap": lambda: jax_utils.replicate(VALUES, jax.devices()[:2]),
  "mixed": lambda: {"a": rows(auto_mesh())["a"], "b": jnp.array(VALUES["b"])},
}


def forms(params):
  return [
    (type(x), x.shape, x.dtype)
    + ((x.sharding, x.committed) if isinstance(x, jax.Array) else ())
    for x in jax.tree.leaves(params)
  ]


def assert_values(params, offset):
  for name, values in VALUES.items():
    found = np.asarray(params[name], np.float32)
    expected = np.broadcast_to(values + offset, found.shape)
    np.testing.assert_array_equal(found, expected)


@pytest.mark.slow
@pytest.mark.parametrize("form", FORMS)
def test_leaves_come_back_as_they_were(form):
  params = FORMS[form]()
  learner = Learner(params)
  assert forms(learner.params) == forms(params)
  assert learner.tree.shapes == {"a": (4, 8), "b": (4, 8)}
  learner.step(add(1))
  stepped = forms(learner.params)
  learner.merge(0.5)
  assert forms(learner.params) == stepped
  assert_values(learner.params, 0.5)


@pytest.mark.slow
@pytest.mark.parametrize("form", ["another device", "explicit", "pmap"])
@pytest.mark.ci_cases("another device")
def test_offloaded_leaves_keep_their_memory_kind(form):
  learner = Learner(offload(FORMS[form]()))
  assert forms(learner.params) == forms(offload(FORMS[form]()))
  stepped = offload(add(1)(FORMS[form]()))
  learner.step(lambda _: stepped)
  learner.merge(0.5)
  assert forms(learner.params) == forms(stepped)
  assert_values(learner.params, 0.5)
  anchors = jax.tree.leaves(learner.arrays.anchors)
  assert {x.sharding.memory_kind for x in anchors} == {"device"}


@pytest.mark.slow
def test_tied_leaves_that_fragments_cut_stay_offloaded():
  def tie(offset):
    return dict.fromkeys("ab", offload(jnp.asarray(VALUES["a"] + offset)))

  learner = Learner(tie(0))
  learner.step(lambda _: tie(1))
  learner.merge(0.5)
  assert forms(learner.params) == forms(tie(0))
  for leaf in learner.params.values():
    np.testing.assert_array_equal(leaf, VALUES["a"] + 0.5)


@pytest.mark.parametrize("then", ["explicit", "pmap"])
def test_a_step_may_move_the_parameters(then):
  learner = Learner(FORMS["uncommitted"]())
  early = [np.asarray(x) + 0.5 for x in learner.arrays.anchors[0]]
  learner.arrays.receive(100, 0, early)  # fetched before the move
  learner.step(lambda _: add(1)(FORMS[then]()))
  stepped = forms(learner.params)
  learner.arrays.apply(ApplyFragments(100, (0,)))
  learner.merge(0.5)
  assert forms(learner.params) == stepped
  assert_values(learner.params, 0.5)
  anchors = jax.tree.leaves(learner.arrays.anchors)
  assert {x.sharding.num_devices for x in anchors} == {2}


@pytest.mark.slow
def test_layers_may_be_stacked_on_the_second_axis():
  stack = {"layer_pattern": "^[ab]()", "fragmentation": "layer_sequential"}
  learner = Learner(FORMS["bf16"](), 2, layer_axis=1, **stack)
  learner.step(add(1))
  learner.merge(0.5, [1])
  moved = np.float32(learner.params["a"]) - VALUES["a"]
  assert moved.tolist() == [[1] * 4 + [0.5] * 4] * 4


def test_outer_steps_too_small_for_bf16_add_up():
  learner = Learner({"w": jnp.ones(4, jnp.bfloat16)}, fragments=1)
  for _ in range(16):  # 2**-7 is the spacing of bfloat16 above 1.
    learner.step(add(2**-7))
    learner.merge(1 / 8)
  assert learner.arrays.anchors[0][0].tolist() == [1 + 2**-6] * 4
  assert learner.params["w"].tolist() == [1 + 2**-6] * 4


def test_counters_and_keys_are_passed_through():
  others = {"n": jnp.zeros((), jnp.int32), "i": 0, "key": jax.random.key(0)}
  learner = Learner(FORMS["uncommitted"]() | others)
  new = {"n": others["n"] + 1, "i": 1, "key": jax.random.key(1)}
  learner.step(lambda params: params | new)
  learner.merge(0.5)
  assert all(learner.params[name] is leaf for name, leaf in new.items())
  assert list(learner.tree.shapes) == ["a", "b"]
  with pytest.raises(ValueError, match="'a' as .*int32.* as floats"):
    learner.tree.leaves(learner.params | {"a": jnp.zeros((4, 8), int)})
  with pytest.raises(ConfigError, match="'z' as complex64.*sync.frozen"):
    Learner({"z": jnp.zeros(4, jnp.complex64)})


@pytest.mark.parametrize(
  "names, remedy",
  [
    (["_overwrite_with_gradient/scale"], "'_overwrite_with_gradient'"),
    (["d/kernel_amax_history", "d/kernel_scale"], "d/kernel_scale"),
  ],
)
def test_fp8_statistics_are_refused_with_a_pattern_that_works(names, remedy):
  """Flax has the first kind of names, and Keras the second."""
  params = dict.fromkeys([*names, "d/kernel", "norm_scale"], VALUES["a"])
  options = {"replicated": False, "collective": False}
  with pytest.raises(ConfigError, match=f"FP8.*{remedy}") as caught:
    Tree(params, "", **options)
  pattern = str(caught.value).split("'")[1]
  assert Tree(params, pattern, **options).merged == ["d/kernel", "norm_scale"]


@pytest.mark.parametrize("convert", [np.asarray, jnp.asarray])
def test_float64_trains_as_it_does_alone_or_is_refused(convert):
  """A step is a fifth of the distance between two values of float32."""
  with jax.enable_x64(True):
    with pytest.raises(ConfigError, match="'t' as float64 .* 128 apart"):
      Learner({"t": convert([0, 1.7e9, 0])})
    learner = Learner({"t": convert([1e5] * 3)})
    for _ in range(12):
      learner.step(add(0.0015))
      learner.merge(1)
    np.testing.assert_allclose(learner.params["t"], 1e5 + 0.018, rtol=1e-14)


def test_tied_weights_stay_equal_after_every_commit():
  shared = jnp.array(VALUES["a"])
  learner = Learner({"a": shared, "b": shared})
  for p in learner.fragments:
    learner.step(lambda params: dict.fromkeys("ab", params["a"] + 1))
    learner.merge(0.5, [p])
    assert np.array_equal(learner.params["a"], learner.params["b"])
  assert 0 < np.min(learner.params["a"] - shared) < 3  # merged in part
  assert learner.ties.known == [("a", "b")]


def test_a_shared_initial_value_ties_nothing():
  shared = jnp.array(VALUES["a"])
  learner = Learner({"a": shared, "b": shared})
  for _ in range(2):  # as weight decay does while gradients are zero
    learner.step(add(1))
  learner.step(lambda params: params | {"b": params["b"] + 2})
  learner.merge(0.5)
  assert np.array_equal(learner.params["a"], shared + 1)
  assert np.array_equal(learner.params["b"], shared + 2)
  learner.step(add(1))
  learner.gradient(0)
  assert learner.ties.known == learner.ties.groups == []


@pytest.mark.parametrize("hashes_collide", [False, True])
def test_a_tensor_is_not_tied_to_its_negative(hashes_collide, monkeypatch):
  if hashes_collide:
    monkeypatch.setattr(ties, "hash_on_devices", lambda x: jnp.any(x != 0))
  learner = Learner(dict.fromkeys("abc", jnp.zeros((4, 8))))
  values = jnp.array(VALUES["a"]) + 0.1
  learner.step(lambda _: {"a": values, "b": -values, "c": -values})
  learner.gradient(0)
  assert learner.ties.known == learner.ties.groups == [("b", "c")]


def test_rows_of_a_sharded_model_are_not_taken_for_replicas():
  where = NamedSharding(auto_mesh(), P("x"))
  for values in (np.zeros((2, 8), np.float32), VALUES["a"][:2]):
    assert not is_replicated({"w": jax.device_put(values, where)}, None)
  replicas = FORMS["pmap"]()
  assert is_replicated(replicas, dict.fromkeys("ab", (4, 8)))
  assert not is_replicated(replicas, dict.fromkeys("ab", (2, 4, 8)))


def test_a_syncer_reads_what_a_loop_has_saved(tmp_path):
  tensors = rows(auto_mesh()) | {"x/y": jnp.full(3, 1.5, jnp.bfloat16)}
  initial.save_shapes(tensors, tmp_path)
  initial.save_values(tensors, tmp_path)
  read = program_lib.build(None, None, cache_dir=str(tmp_path)).init()
  assert jax.tree.all(jax.tree.map(np.array_equal, read, tensors))
  assert read["x/y"].dtype == jnp.bfloat16
  (tmp_path / "initial.npz").unlink()
  program = program_lib.build(None, None, cache_dir=str(tmp_path))
  assert program.abstract_params()["a"].shape == (4, 8)
  with pytest.raises(ConfigError, match="ddiloco.join writes it"):
    program.init()
  (tmp_path / "initial.json").unlink()
  np.savez(tmp_path / "initial.npz", **VALUES)  # as release 0.2.0 did
  assert initial.shapes(tmp_path)["b"].shape == (4, 8)


def test_a_loop_waits_for_the_step_before_even_if_that_is_donated():
  awaited = []
  pace = DispatchLimiter(lambda marker: awaited.append(marker.item()))
  step = jax.jit(lambda leaves: {"w": leaves["w"] + 1}, donate_argnums=0)
  leaves = {"w": jnp.zeros(4)}
  for _ in range(8):
    before, leaves = leaves, step(leaves)
    pace.step(make_marker(before, leaves), {})
  assert awaited == [1, 2, 3, 4, 5, 5, 6, 7]


def test_losses_of_a_scan_are_averaged():
  pace = DispatchLimiter(jax.block_until_ready)
  loss = {"loss": jnp.array([1, 2], jnp.bfloat16), "tokens": np.int64(3)}
  assert pace.step(None, metrics_of(loss)) == {"loss": 1.5, "tokens": 3}
  for bad in ("low", {"loss": {"a": 1}}, np.zeros(0)):
    with pytest.raises(TypeError, match="loss has 'loss' as"):
      metrics_of(bad)
