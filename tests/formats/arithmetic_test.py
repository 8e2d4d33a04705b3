"""A stored round is computed again with the arithmetic of its own format."""

import pytest

from ddiloco.algo._kernels import compat_spectral, spectral
from ddiloco.engine._syncer import background
from ddiloco.engine.compute import JaxCompute
from ddiloco.engine.ports import run_calls
from ddiloco.live.exchange import TensorStoreExchange
from ddiloco.protocol import keys
from ddiloco.replay import history
from ddiloco.types import WIRE_FORMAT
from tests.formats import runs


class Reached(Exception):
  """Ends the recomputation at its first spectral step."""


@pytest.mark.slow
@pytest.mark.parametrize(
  "number, module", [(11, compat_spectral), (WIRE_FORMAT, spectral)]
)
def test_a_take_over_uses_the_spectral_step_of_the_stored_round(
  number, module, tmp_path, monkeypatch
):
  def stop(gradient, matrices):
    raise Reached

  monkeypatch.setattr(module, "equalize", stop)
  run = runs.unpack(number, tmp_path)
  exchange, store = run.open(), TensorStoreExchange(run.url)
  past = history.load(exchange)
  compute = JaxCompute(past.config, str(tmp_path / "cache"))
  with pytest.raises(Reached):
    for p, ref in enumerate(past.newest.fragments):
      # A syncer that is killed has not stored its newest outer states.
      store.delete(keys.outer_state(ref.version, p, ref.epoch))
      arrays = compute.syncer_arrays(new=False)
      run_calls(background.read_fragment(p, ref, arrays), exchange)
