"""A learner's arrays as bytes, and back."""

import threading

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from ddiloco.algo import codecs
from ddiloco.engine.arrays import streams
from ddiloco.engine.arrays.state_bytes import LearnerBytes
from ddiloco.engine.learner import applying, payloads
from ddiloco.engine.learner.arrays import LearnerArrays
from ddiloco.engine.loading import Model, lay_out, make_codec
from ddiloco.protocol import wire
from ddiloco.protocol.learner_types import Encode, Settle, Step
from ddiloco.protocol.messages import Contribution, FragmentState
from tests.engine.regression import Regression, free_config
from tests.lm.tiny import assert_same


def make_learner(**codec):
  """A learner after three steps, with two open answers, one offered twice."""
  sync = {"keep_progress": False}  # Otherwise it has no residuals.
  config = free_config(2, 3, 3, codec={"up": "int4"} | codec, sync=sync)
  program = Regression(0)
  state = program.init()
  layout = lay_out(config, program.params(state))
  model = Model(program, state, layout, make_codec(config), 0)
  arrays = LearnerArrays(config, model, jax.tree.map(jnp.copy, state))
  step(arrays, 1)
  encode(arrays, 1, 1, 1)
  arrays.settle(Settle(1, 1))  # its residual holds
  step(arrays, 2)
  encode(arrays, 2, 1, 2)
  step(arrays, 3)
  encode(arrays, 2, 2, 2)
  encode(arrays, 3, 1, 0)
  return config, model, arrays


def step(arrays, number):
  arrays.finish(arrays.step(Step(number, 4 * number, 0, 0)))


def encode(arrays, t, attempt, p):
  contributions = (Contribution(p, 0, attempt, 12 * attempt),)
  life = attempt, 12 * attempt
  return arrays.encode(Encode(t, attempt, contributions, 0, 0, *life))


def pack(layout, captured):
  return b"".join(layout.chunks(captured))


def unpack(layout, like, attempts, data):
  return streams.received(streams.receiver(layout.plan(like, attempts)), [data])


def layout_of(model):
  return LearnerBytes(model.program, model.state, model.layout, model.codec)


@pytest.fixture
def learner():
  """(a model, a learner's arrays, what was captured of them, its layout)."""
  _, model, arrays = make_learner()
  return model, arrays, arrays.capture(), layout_of(model)


@pytest.mark.parametrize(
  "codec", [{}, {"up": "f32"}, {"error_feedback": False}], ids=str
)
def test_what_is_packed_is_unpacked(codec):
  _, model, arrays = make_learner(**codec)
  captured = arrays.capture()
  layout = layout_of(model)
  attempts = captured.attempts
  # The merged update is held as attempt 0, until its version is applied.
  held = [(1, 0), (2, 1), (2, 2), (3, 1)]
  assert [(a.round, a.attempt) for a in attempts] == held
  data = pack(layout, captured)
  assert len(data) == layout.num_bytes(attempts)
  again = unpack(layout, model.state, attempts, data)
  assert_same(again.state, captured.state)
  assert_same(again.anchors, captured.anchors)
  assert_same(again.residuals, captured.residuals)
  assert bool(jax.tree.leaves(again.residuals)) == (not codec)
  for key, item in captured.encoded.items():
    assert again.encoded[key].contributions == item.contributions
    assert_same(again.encoded[key].norms, item.norms)
    assert_same(again.encoded[key].residuals, item.residuals)
    assert arrays.part(again.encoded[key]) == arrays.part(item)


def test_steps_after_a_capture_change_nothing_of_it(learner):
  _, arrays, captured, layout = learner
  before = pack(layout, captured)
  step(arrays, 4)
  arrays.settle(Settle(2, 2))
  encode(arrays, 4, 1, 1)
  assert pack(layout, captured) == before
  assert pack(layout, arrays.capture()) != before


def test_a_resumed_learner_computes_the_same():
  config, model, arrays = make_learner()
  captured, layout = arrays.capture(), layout_of(model)
  data = pack(layout, captured)
  read = unpack(layout, model.state, captured.attempts, data)
  resumed = LearnerArrays.resumed(config, model, read)
  for one in (arrays, resumed):
    one.settle(Settle(2, 2))
    step(one, 4)
  ours, theirs = encode(arrays, 5, 1, 2), encode(resumed, 5, 1, 2)
  assert arrays.part(ours) == resumed.part(theirs)
  assert arrays.norms(ours) == resumed.norms(theirs)
  # An attempt with the counters of the one before has its bytes.
  second = encode(resumed, 3, 2, 0)
  assert resumed.part(second) != arrays.part(captured.encoded[3, 1])
  again = Encode(3, 3, second.contributions, 0, 0, 1, 1)
  assert resumed.part(resumed.encode(again)) == resumed.part(second)


def test_a_repeated_update_is_held_and_stored_once():
  config, model, arrays = make_learner()
  before, layout = arrays.capture(), layout_of(model)
  sent = before.encoded[2, 2]
  step(arrays, 4)
  for attempt in range(3, 20):
    arrays.encode(Encode(2, attempt, sent.contributions, 0, 0, 4, 48))
  captured = arrays.capture()
  data = pack(layout, captured)
  assert len(data) == layout.num_bytes(before.attempts)
  read = unpack(layout, model.state, captured.attempts, data)
  for one in (arrays, LearnerArrays.resumed(config, model, read)):
    held = one.capture().encoded
    assert len({id(item.residuals) for item in held.values()}) == 4
    assert one.part(held[2, 19]) == arrays.part(sent)
    one.settle(Settle(2, 11))
    assert_same(one.capture().residuals[2], sent.residuals[2])


def test_a_replaced_update_is_forgotten(learner):
  _, arrays, _, _ = learner
  due = (Contribution(0, 0, 2, 24),)
  arrays.encode(Encode(3, 2, due, 0, 0, 3, 36, replaces=True))
  assert set(arrays.capture().encoded) == {(1, 0), (2, 1), (2, 2), (3, 2)}


def test_payloads_leave_the_devices(monkeypatch):
  monkeypatch.setattr(payloads, "_SLACK_BYTES", 0)
  monkeypatch.setattr(
    payloads, "_is_on_device", lambda x: isinstance(x, jax.Array)
  )

  def is_on_devices(encoded):
    leaves = jax.tree.leaves(encoded.payloads)
    return any(isinstance(x, jax.Array) for x in leaves)

  config, _, arrays = make_learner()
  unwritten = [encode(arrays, t, 1, t % 3) for t in range(4, 12)]
  assert sum(map(is_on_devices, unwritten)) == config.sync.overlap_steps
  assert is_on_devices(unwritten[-1])
  # Merged updates that wait for their versions count too.
  arrays.settle(Settle(11, 1))
  later = [encode(arrays, 12 + i, 1, 0) for i in range(3)]
  assert sum(map(is_on_devices, unwritten + later)) == config.sync.overlap_steps


def test_bytes_of_another_learner_and_what_is_not_finite_are_refused(learner):
  model, _, captured, layout = learner
  data, attempts = pack(layout, captured), captured.attempts
  for others, cut in ((attempts[:-1], data), (attempts, data[:-1])):
    with pytest.raises(ValueError, match="but these arrays have"):
      unpack(layout, model.state, others, cut)
  spoilt = captured._replace(
    state=jax.tree.map(
      lambda x: x * np.nan if x.dtype == np.float32 else x, captured.state
    )
  )
  with pytest.raises(ValueError, match="not finite"):
    unpack(layout, model.state, attempts, pack(layout, spoilt))


def test_other_codecs_and_layouts_have_other_digests():
  digests = {
    layout_of(make_learner(**codec)[1]).digest for codec in ({}, {"up": "f32"})
  }
  assert len(digests) == 2


def test_a_large_held_fragment_is_checked_first_and_then_seldom(monkeypatch):
  monkeypatch.setattr(applying, "_ALWAYS_CHECKED_BYTES", 0)
  *_, arrays = make_learner(down="int8")
  stored = [codecs.to_bytes(anchors) for anchors in arrays.anchors]
  stored[2] = b"another version"
  refs = [FragmentState(1, 1, len(x), wire.checksum(x), 0, "") for x in stored]
  fetch, threads = applying._fetch, []
  monkeypatch.setattr(
    applying,
    "_fetch",
    lambda x: threads.append(threading.current_thread().name) or fetch(x),
  )
  arrays.hold(refs)
  assert arrays.held(2) is None
  nothing = bytes(arrays.downlink.payload_bytes(0))

  def download():
    if held := arrays.held(0):
      arrays.add(1, 0, refs[0], held, [nothing])
    return bool(held)

  assert download() and arrays.held(0)
  held = arrays._fragments[0].held
  arrays._fragments[0].held = held._replace(
    tensors=[x + 1 for x in held.tensors]
  )
  assert [download() for _ in range(9)] == [True] * 8 + [False]
  arrays.place(1, 0, refs[0], stored[0])
  assert download()
  assert threads == ["checksums_0"] * 5, "no download waits for a fetch"
