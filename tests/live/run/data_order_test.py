"""The shared data order in real processes, one of them an island of two."""

import pytest

from ddiloco.checks.replay import history
from ddiloco.live.run.exchanges import open_exchange
from ddiloco.protocol import data_order
from ddiloco.protocol.learner_types import Step
from tests.launch.commands import done, replayed
from tests.lm.tiny import write_text
from tests.sim import runs

pytestmark = [pytest.mark.live, pytest.mark.soak]


def positions(life, count):
  """The positions in the shared order that a tape's steps have read."""
  reading = None
  for step in runs.commands_of(life, Step):
    reading = step.reading or reading
    (ranges,) = data_order.positions(reading, step.first_sample, count).values()
    yield from (i for start, stop in ranges for i in range(start, stop))


@pytest.mark.long
def test_more_learners_than_shards_share_the_data(tmp_path):
  workdir = tmp_path / "run"
  done(
    "local",
    f"--workdir={workdir}",
    "--config=tests/live/tiny.py",
    f"--config.data.path={write_text(tmp_path / 'text', documents=12)}",
    "--config.data.shards=1",
    "--config.learners.devices=(2,1)",
    "--config.learners.processes=(2,1)",
    "--config.learners.slowdown=(3.0,)",
    "--config.sync.wait=exact",  # Else the first to start may read it all.
    "--config.stop.rounds=150",
  )
  data = runs.summary(workdir)["data"]
  assert data["coverage"] > 0.95 and data["epochs"] > 1
  lives = history.load(open_exchange(str(workdir / "exchange"))).lives
  read = [set(positions(x, 2)) for x in lives if x.learner is not None]
  first_epoch = set(range(data["samples"]))
  assert len(read) == 2 and all(each & first_epoch for each in read)
  assert len(set.union(*read) & first_epoch) > 0.95 * len(first_epoch)
  replayed(workdir, "--decisions_only")
