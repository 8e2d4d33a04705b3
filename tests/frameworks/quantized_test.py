"""A frozen base of tensor subclasses is compared with the run's."""

import pytest

import ddiloco
from ddiloco.live.run import exchanges
from ddiloco.protocol import keys, wire
from tests.frameworks.common import SETTINGS, list_warnings, pause

torch = pytest.importorskip("torch")
pytestmark = [pytest.mark.live, pytest.mark.slow, pytest.mark.torch]


class Scaled(torch.Tensor):
  """Codes times a scale, built like torchao's weights. Both may be `Scaled`."""

  __torch_function__ = torch._C._disabled_torch_function_impl

  def __new__(cls, codes, scale):
    self = cls._make_wrapper_subclass(cls, codes.shape, dtype=scale.dtype)
    self.codes, self.scale = codes, scale
    return self

  def __tensor_flatten__(self):
    return ["codes", "scale"], None

  @staticmethod
  def __tensor_unflatten__(inner, *_):
    return Scaled(**inner)

  @classmethod
  def __torch_dispatch__(cls, op, types, args=(), kwargs=None):
    if op is torch.ops.aten.detach.default:
      return cls(args[0].codes, args[0].scale)
    plain = (x.codes * x.scale if isinstance(x, cls) else x for x in args)
    return op(*plain, **kwargs or {})


class Tagged(torch.Tensor):
  """A subclass that has its own memory, as the weights of GGUF files do."""


def quantize(weight):
  scale = weight.abs().amax(1, keepdim=True) / 127
  codes = (weight / scale).round().to(torch.int8)
  return Scaled(codes, Scaled(scale * 2, torch.tensor(0.5, dtype=weight.dtype)))


def draw(seed):
  return torch.randn(64, 64, generator=torch.Generator().manual_seed(seed)) / 8


class Adapted(torch.nn.Linear):
  def __init__(self, base):
    super().__init__(64, 64)
    self.base = torch.nn.Parameter(base, requires_grad=False)

  def forward(self, x):
    return x @ self.base + super().forward(x)


def train(place, base, steps=40):
  model = Adapted(base)
  optimizer = torch.optim.Adam(model.parameters(), 0.01)
  with ddiloco.join(place, model, **SETTINGS) as island:
    for _ in range(steps):
      pause()
      optimizer.zero_grad()
      model(torch.randn(8, 64)).square().mean().backward()
      optimizer.step()
      island.step(model, 8)
  return model


@pytest.mark.parametrize("convert", [quantize, lambda x: x.as_subclass(Tagged)])
def test_another_base_is_refused(convert, tmp_path, caplog):
  trained = train(tmp_path, convert(draw(0)))
  loaded = ddiloco.load_params(tmp_path, like=Adapted(convert(draw(0))))
  assert loaded.weight.equal(trained.weight)
  for other in draw(1), draw(0) * 1.1:
    with pytest.raises(ddiloco.ConfigError, match="other frozen.*'base"):
      ddiloco.load_params(tmp_path, like=Adapted(convert(other)))
  with pytest.raises(ddiloco.ConfigError, match="other frozen.*'base"):
    train(tmp_path, convert(draw(1)))
  assert list_warnings(caplog) == []


def test_codes_that_are_rounded_differently_are_accepted(tmp_path):
  base = quantize(draw(0))
  trained = train(tmp_path, base)
  on_another_device = quantize(draw(0))
  on_another_device.codes[3, 5] += 1
  for other in on_another_device, quantize(draw(0).half()):
    assert not other.codes.equal(base.codes)
    loaded = ddiloco.load_params(tmp_path, like=Adapted(other))
    assert loaded.weight.equal(trained.weight)


def test_a_run_without_a_record_of_the_base_opens(tmp_path, caplog):
  """Up to release 0.10.0, the record left such tensors out."""
  trained = train(tmp_path, quantize(draw(0)))
  exchange = exchanges.open_exchange(str(tmp_path / "exchange"), None)
  for key in keys.FROZEN, keys.FROZEN_COPY:
    assert b"base/codes" in exchange.get(key).value
    exchange.put(key, wire.frame("frozen", {}))
  loaded = ddiloco.load_params(tmp_path, like=Adapted(quantize(draw(0))))
  assert loaded.weight.equal(trained.weight)
  assert list_warnings(caplog) == ["has no record of"]
  assert not train(tmp_path, quantize(draw(0)), 4).weight.equal(trained.weight)
  assert list_warnings(caplog) == ["has no record of"] * 2


def test_a_base_without_its_quantization_gets_a_warning(tmp_path, caplog):
  trained = train(tmp_path, quantize(draw(0)))
  loaded = ddiloco.load_params(tmp_path, like=Adapted(draw(0)))
  assert loaded.weight.equal(trained.weight)
  assert list_warnings(caplog) == ["has no record of"]
