"""The config of the stored runs `format14_probed` and `format14_probed_loops`.

They have the program of `grouped`, whose learner 2 adds noise for a while.
"""

from tests.formats import grouped


def get_config(kind="programs"):
  config = grouped.get_config()
  config.program = f"tests.formats.probed:build_{kind}"
  config.stop.rounds = 72
  config.snapshot.every_rounds = 0
  config.recovery.checkpoint_rounds_max = 0
  return config


def build_programs(config, learner, *, cache_dir):
  return grouped.Program(learner)


def build_loops(config, learner, *, cache_dir):
  program = grouped.Program(learner)
  program._imitates_loop = True
  return program
