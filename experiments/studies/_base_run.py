"""The published base run of the ablations, and its methods."""

from .._ablations import base_run, runs

PARAMETERS = 266_000  # rounded up; counting them would import JAX
TOKENS = base_run.count_tokens(PARAMETERS)
METHODS = runs.Methods(base_run.read(base_run.OUR_CONFIG, (), TOKENS))
