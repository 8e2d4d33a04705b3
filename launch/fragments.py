r"""Shows how a config cuts its model into fragments; nothing is trained.

  ddiloco fragments --config=quickstart \
    --config.sync.fragmentation=layer_strided [--all] [--output=f.json]

Sizes, peak over mean, idle steps, bytes per step. --all compares every
strategy. No array is made, so it works for models that fit no machine.
"""

import dataclasses

from absl import flags

from ddiloco.config import ConfigError
from ddiloco.protocol.schedule import make_schedule

from . import command, common

ALL = flags.DEFINE_boolean("all", False, "Compare all strategies.")
OUTPUT = command.Output(
  "output", "Where to write the table, or with --all the list, as JSON."
)


def main() -> None:
  """Prints the fragments of --config, or of the run in --workdir."""
  config = common.any_config()
  from ddiloco.algo.strategies import STRATEGIES
  from ddiloco.engine import loading
  from ddiloco.report import fragments

  params = loading.abstract_params(loading.load_program(config, None, ""))
  schedule = make_schedule(config.sync)

  def describe(strategy: str) -> fragments.Fragmentation:
    chosen = config.with_keys("sync", fragmentation=strategy)
    layout = loading.lay_out(chosen, params)
    up, down = loading.traffic_bytes(config, layout)
    return fragments.describe(layout, schedule, up=up, down=down)

  if not ALL.value:
    split = describe(config.sync.fragmentation)
    print(fragments.text(split))
    OUTPUT.write(dataclasses.asdict(split))
    return
  possible, impossible = [], {}
  for strategy in STRATEGIES:
    try:
      possible.append(describe(strategy))
    except ConfigError as error:
      impossible[strategy] = str(error)
  print(fragments.comparison(possible, impossible))
  refused = [
    {"strategy": s, "impossible": why} for s, why in impossible.items()
  ]
  OUTPUT.write([*map(dataclasses.asdict, possible), *refused])


if __name__ == "__main__":
  command.run(main)
