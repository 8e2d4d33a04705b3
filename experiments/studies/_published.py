"""Keeps the published studies reproducible, which had no warm-up of H."""

from ..study import WITH_RECIPE

CONSTANT_INTERVAL = {"sync.warmup_steps": 0}
PUBLISHED_RECIPE = {**WITH_RECIPE, **CONSTANT_INTERVAL}
