"""Samples with a key-value cache are those of the whole model."""

import io

import jax
import numpy as np
import pytest
from flax import nnx

from ddiloco.config import ModelConfig
from ddiloco.lm import program as program_lib
from ddiloco.lm import sampling
from tests.lm import shapes
from tests.lm.tiny import init_params, mesh_of, tiny_config

soak = pytest.mark.soak
LLAMA = {"width": 16, "layers": 2, "qkv_bias": True, "qk_norm": False} | {
  "rope_bands": (8.0, 1.0, 4.0, 32.0)
}


@pytest.mark.slow
@pytest.mark.parametrize(
  "keys",
  [
    shapes.SHARING | {"layers": 6, "scan_layers": True},
    pytest.param(shapes.EXPERTS, marks=soak),
    pytest.param(LLAMA, marks=soak),
    pytest.param(LLAMA | {"scan_layers": True}, marks=soak),
  ],
)
def test_logits_in_pieces_equal_those_of_the_whole_sequence(keys):
  # In the drawn order, one position is so ill-conditioned that the last bits of
  # the weights move its logits by more than the tolerance.
  model, tokens = ModelConfig(**keys), shapes.draw_tokens(2, 12)[:, ::-1]
  graph = shapes.open_graph(model, mesh_of(1, 1, 1))
  params = init_params(model, 70)
  expected = jax.jit(lambda params: nnx.merge(graph, params)(tokens))(params)

  @jax.jit
  def extend(params, cache, tokens, positions):
    decoder = nnx.merge(graph, params)
    x, cache = sampling.extend_cache(decoder, cache, tokens, positions)
    return decoder.logits(x), cache

  cache = sampling.make_cache(model, 2, 16)
  for first in range(0, 12, 2):
    positions = np.array([[first, first + 1]] * 2)
    logits, cache = extend(params, cache, tokens[:, positions[0]], positions)
    np.testing.assert_allclose(logits, expected[:, positions[0]], atol=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize(
  "mesh", [(1, 1, 1), pytest.param((1, 2, 2), marks=soak)]
)
def test_the_same_seed_gives_the_same_texts(path, mesh, monkeypatch):
  config = tiny_config(path, data={"sequence_length": 48})
  # They need one chunk and two. The second outgrows the model's window.
  prompts = ["Do", "Document 3: 021 122 225 330 437 546 6"]

  def sample():
    program = program_lib.build(config, None, mesh_shape=mesh)
    params, seen = program.params(program.init()), []
    options = {"tokens": 20, "temperature": 0.3, "seed": 1}
    texts = program.sample(
      params, prompts, **options, on_text=lambda *x: seen.append(x)
    )
    assert len(seen) == 40 and dict(seen) == dict(enumerate(texts))
    assert program.sample(params, prompts, **options) == texts
    return program.cacheable_model is not None, texts

  cached, expected = sample()
  assert not cached and expected[0] != expected[1]
  monkeypatch.setattr(program_lib, "_CACHE_WORK_MIN", 0)
  assert sample() == (True, expected)


@pytest.mark.slow
def test_a_cpu_samples_from_a_bfloat16_model_in_float32(path, monkeypatch):
  monkeypatch.setattr(program_lib, "_CACHE_WORK_MIN", 0)
  draw_from, logits = sampling.draw_from, []

  def record(x, *others):
    jax.debug.callback(logits.append, x)
    return draw_from(x, *others)

  monkeypatch.setattr(sampling, "draw_from", record)
  for model in {}, {"compute_dtype": "bfloat16", "fused_attention": True}:
    program = program_lib.build(tiny_config(path, model=model), None)
    program.sample(program.params(program.init()), ["Do"], tokens=1)
  jax.effects_barrier()
  exact, of_bfloat16 = logits
  assert np.ptp(exact) > 0
  np.testing.assert_array_equal(of_bfloat16, exact)


def test_experts_with_a_capacity_get_no_cache(path, monkeypatch):
  monkeypatch.setattr(program_lib, "_CACHE_WORK_MIN", 0)
  for factor, cached in ((None, True), (1.25, False)):
    config = tiny_config(path, model={"experts": 4, "capacity_factor": factor})
    assert bool(program_lib.build(config, None).cacheable_model) == cached


def test_a_growing_text_is_printed_in_whole_characters():
  stream, encoded = io.StringIO(), "añb€".encode()
  output, printed = sampling.GrowingText(stream), []
  for size in range(1, len(encoded)):
    output.show(encoded[:size].decode(errors="replace"))
    printed.append(stream.getvalue())
  assert printed == ["a", "a", "añ", "añb", "añb", "añb"]
  output.finish("añb€")
  assert stream.getvalue() == "añb€\n\n"


@pytest.mark.parametrize(
  "text, shown", [("Hi\nUs", "Hi"), ("Hi\nUp", "Hi\nUp"), ("Hi\nUser: x", "Hi")]
)
def test_the_end_of_a_turn_is_never_printed(text, shown):
  assert sampling.cut_before(text, "\nUser:") == shown
