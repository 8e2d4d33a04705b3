r"""Shows how the data shards differ in the labels of their text.

  ddiloco shards --config=quickstart \
    --config.data.partition=time --config.data.shards=3

For each shard it prints the number of sequences, the entropy of their labels in
bits, and the most common labels.
"""

import pathlib
import tempfile

from ddiloco.config import ConfigError

from . import command, common


def main() -> None:
  """Prints the labels of every data shard."""
  with tempfile.TemporaryDirectory() as scratch:
    config = common.any_config()
    has_workdir = bool(common.WORKDIR.value)
    workdir = common.workdir() if has_workdir else pathlib.Path(scratch)
    common.prepare_role(config, workdir)
    from ddiloco.engine import loading  # imports JAX

    program = loading.load_program(config, None, str(workdir / "cache"))
    if not hasattr(program, "label_mix"):
      raise ConfigError(
        f"program = {config.program!r} has no label_mix(), so nothing is known "
        "about the labels of its data."
      )
    table = program.label_mix()
    if not table:
      raise ConfigError(
        f"the data of data.source = {config.data.source!r} has no labels. To "
        "label files, put them into a subdirectory of data.path for each "
        "label."
      )
    print(table)


if __name__ == "__main__":
  command.run(main)
