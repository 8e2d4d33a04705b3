"""Takes back a checkpoint that a PyTorch loop loads after it has joined.

The jump would be merged as if it were training. No optimizer has changed the
weights when the first gradient is computed, so a hook compares them then. Most
values must differ, because some layers initialize or clip their own weights.
"""

from collections.abc import Iterator, Mapping

import numpy as np
import torch
from torch.utils.hooks import unserializable_hook


class RestoreCheck:
  """Keeps the run's weights in host memory until the first step."""

  def __init__(self, tensors: Mapping[str, torch.Tensor]) -> None:
    """Takes the tensors by their paths, once they have the run's values."""
    self._tensors = tensors
    self._has_compared = self._is_restored = False
    hook = unserializable_hook(lambda _: self._compare())
    trained = [x for x in tensors.values() if x.requires_grad]
    self._hooks = [x.register_hook(hook) for x in trained]
    self._joined = {
      path: x.detach().to("cpu", copy=True)
      for path, x in tensors.items()
      if trained
    }

  def _compare(self) -> None:
    if self._has_compared:
      return
    self._has_compared, changed, total = True, 0, 0
    for path, joined in self._joined.items():
      now = self._tensors[path].detach().cpu()
      if now.shape != joined.shape:  # The step's error names that.
        return
      changed += int((now != joined.to(now.dtype)).count_nonzero())
      total += now.numel()
    self._is_restored = 2 * changed > total

  def finish(self) -> Iterator[tuple[str, np.ndarray]]:
    """Removes the hooks; returns the run's weights if others were loaded."""
    for hook in self._hooks:
      hook.remove()
    joined, self._joined = self._joined if self._is_restored else {}, {}
    return ((path, x.float().numpy()) for path, x in joined.items())
