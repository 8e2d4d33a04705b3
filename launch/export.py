r"""Writes a run's newest parameters to a directory.

  ddiloco export --workdir=runs/a --output=DIR \
    [--format=orbax|safetensors|transformers] [--dtype=float32]

Another run starts from them with `--config.init.path=DIR`.
"""

import pathlib
import signal
import sys

from absl import flags

from ddiloco.config import ConfigError
from ddiloco.lm import weights
from ddiloco.lm._hf import origin
from ddiloco.types import Exit

from . import command, common

OUTPUT = flags.DEFINE_string("output", None, "The directory to create.")
FORMAT = flags.DEFINE_enum(
  "format", "safetensors", weights.FORMATS, "The file format."
)
DTYPE = flags.DEFINE_enum(
  "dtype",
  None,
  origin.DTYPES,
  "The tensors' data type with --format=transformers; default: that of the "
  "checkpoint that the run started from, or float32.",
)


def main() -> None:
  """Exports the newest commit of the run in --workdir."""
  command.need("output")
  if DTYPE.value not in (None, "float32") and FORMAT.value != "transformers":
    raise ConfigError(
      f"--format={FORMAT.value} always holds float32. Leave out --dtype, or "
      "use --format=transformers."
    )
  workdir = common.workdir()
  config = common.config(workdir)
  output = pathlib.Path(OUTPUT.value).absolute()
  common.prepare_role(config, workdir)
  from ddiloco.engine.placing import params_digest  # imports JAX
  from ddiloco.live.evaluator import newest_params
  from ddiloco.lm import export

  export.check(output, FORMAT.value, config.model)
  setup = common.open_setup(config, workdir)
  setup.compute.check(setup.wait_for_run().genesis)
  commit, params = newest_params(setup)
  # What is half-written is removed on the way out.
  for number in (signal.SIGINT, signal.SIGTERM):
    signal.signal(number, lambda *_: sys.exit(Exit.STOPPED))
  export.write(
    output,
    params,
    format=FORMAT.value,
    config=config,
    tokenizer=getattr(setup.model.program, "tokenizer", None),
    facts={
      "round": commit.round,
      "tokens": commit.tokens,
      "params_digest": params_digest(setup.model.layout, params),
    },
    dtype=DTYPE.value,
    chat_template=getattr(setup.model.program, "chat_template", None),
  )
  print(f"round {commit.round}, {commit.tokens} tokens: {output}")


if __name__ == "__main__":
  command.run(main)
