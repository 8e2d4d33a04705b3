"""The stand-in for CUDA notices what would block or race on a GPU."""

import importlib
from concurrent.futures import ThreadPoolExecutor

import pytest

torch = pytest.importorskip("torch")
FakeCuda = importlib.import_module("tests.frameworks.fake_cuda").FakeCuda
devices = importlib.import_module("ddiloco.loop.torch_devices")
pytestmark = pytest.mark.torch


def pin(*shape):
  return devices.allocate_pinned(shape, torch.float32).zero_()


@pytest.mark.parametrize(
  "call",
  [
    lambda x: float(x.sum()),
    lambda x: bool(x.any()),
    lambda x: x.tolist(),
    lambda x: x.cpu(),
    lambda x: x.equal(x + 1),
    lambda x: x.nonzero(),
    lambda x: pin(4).copy_(x),
    lambda x: pin(4, 2)[:, 0].copy_(x, non_blocking=True),
    lambda x: torch.zeros(4).copy_(x, non_blocking=True),
    lambda x: x.copy_(torch.zeros(4), non_blocking=True),
    lambda x: torch.tensor([1], device=x.device),
    lambda x: torch.cuda.current_stream(x.device).synchronize(),
    lambda x: devices.record_event(x.device).synchronize(),
  ],
)
def test_a_call_that_blocks_is_named(call):
  with FakeCuda() as gpu:
    call(torch.ones(4, device="cuda"))
    (line,) = gpu.blocked
    assert "fake_cuda_test.py" in line


def test_training_and_late_reads_do_not_block():
  with FakeCuda() as gpu:
    model = torch.nn.Linear(4, 4).cuda()
    adam, host = torch.optim.AdamW(model.parameters()), pin(4)
    gpu.begin_step()
    model(torch.randn(2, 4, device="cuda")).sum().backward()
    adam.step()
    assert model.bias.grad.is_cuda and not host.is_cuda
    host.copy_(model.bias.grad, non_blocking=True)
    event = devices.record_event(model.bias.device)
    assert host.isnan().all() and not event.query() and not gpu.blocked
    gpu.begin_step()
    event.synchronize()
    with ThreadPoolExecutor(1) as pool:
      assert pool.submit(lambda: (model.bias + 1).is_cuda).result()
      pool.submit(model.bias.tolist).result()
    assert host.tolist() == [2] * 4 and not gpu.blocked


@pytest.mark.parametrize("omitted", ["", "races", "freed", "source"])
def test_a_missing_order_is_a_fault(omitted):
  def run():
    with FakeCuda():
      x, host = torch.ones(4, device="cuda") + 1, pin(4)
      side = devices.get_side_stream(x.device)
      if omitted != "races":
        side.wait_event(devices.record_event(x.device))
      with torch.cuda.stream(side):
        x.copy_(host, non_blocking=True)
      if omitted != "freed":
        x.record_stream(side)
      del x
      host += omitted == "source"
      side.synchronize()

  if omitted:
    pytest.raises(AssertionError, run).match(omitted)
  else:
    run()
