"""A PyTorch loop that fails leaves a model with its ranges and masks."""

import time

import numpy as np
import pytest

import ddiloco
from tests.live.processes import wait_for
from tests.loop import constrained_loop as loop

torch = pytest.importorskip("torch")
pytestmark = [pytest.mark.torch, pytest.mark.soak, pytest.mark.live]


def test_a_loop_that_leaves_no_last_weights_keeps_its_constraints(tmp_path):
  run, random = tmp_path / "run", torch.Generator().manual_seed(0)
  truth, mask = torch.tensor(loop.TRUTH), torch.tensor(loop.MASK)
  model = torch.nn.Module()
  model.weights = torch.nn.ParameterList(list(0.1 * truth))

  @torch.no_grad()
  def has_recorded_after_a_step():
    time.sleep(0.02)
    for x, target, kept in zip(model.weights, truth, mask, strict=True):
      x.lerp_(target + torch.randn(x.shape, generator=random), 0.05)
      x.clamp_(-loop.BOUND, loop.BOUND).mul_(kept)
    island.step(model, tokens=8)
    return loop.count_masks(run, 0) == len(truth)

  with (
    pytest.raises(InterruptedError),
    ddiloco.join(run, model, learner=0, **loop.SETTINGS) as island,
  ):
    wait_for("its constraints", has_recorded_after_a_step)
    raise InterruptedError
  assert not loop.is_constrained(loop.load_merge(run))
  ddiloco.load_params(run, like=model)
  weights = np.stack([x.detach().numpy() for x in model.weights])
  assert loop.is_constrained({"weights": weights})
