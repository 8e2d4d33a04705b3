"""Continues a text with a run's newest parameters.

  ddiloco sample --workdir=runs/a --prompt='My fellow Americans,'

--prompt may be given several times. The same --seed gives the same text.
"""

from absl import flags

from ddiloco.config import ConfigError

from . import command, common

PROMPT = flags.DEFINE_multi_string("prompt", [], "The text to continue.")
TOKENS = flags.DEFINE_integer("tokens", 200, "Most tokens to generate.", 1)
TEMPERATURE = flags.DEFINE_float(
  "temperature", 0.8, "Sampling temperature; 0: greedy decoding.", lower_bound=0
)
SEED = flags.DEFINE_integer(
  "seed", 0, "Random seed for sampling.", lower_bound=0
)


def main() -> None:
  """Prints each prompt with its continuation; only reads the exchange."""
  command.need("prompt")
  workdir = common.workdir()
  config = common.config(workdir)
  common.prepare_role(config, workdir)
  setup = common.open_setup(config, workdir)
  from ddiloco.live.evaluator import newest_params  # imports JAX

  program = setup.model.program
  if not hasattr(program, "sample"):
    raise ConfigError(
      f"program = {config.program!r} has no sample(params, prompts), so it "
      "cannot continue a text."
    )
  setup.compute.check(setup.wait_for_run().genesis)
  commit, params = newest_params(setup)
  texts = program.sample(
    params,
    PROMPT.value,
    tokens=TOKENS.value,
    temperature=TEMPERATURE.value,
    seed=SEED.value,
  )
  for prompt, text in zip(PROMPT.value, texts, strict=True):
    print(f"{prompt}{text}\n")
  print(f"round {commit.round}, {commit.tokens:,} tokens")


if __name__ == "__main__":
  command.run(main)
