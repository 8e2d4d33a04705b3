"""The built-in model with a fault in one learner, and text in many languages.

`options.fault` names the fault, which begins at the round `options.onset`. It
outlasts restarts, as a broken chip would:

  noise   Every step adds noise of deviation `options.size` to each parameter.
  value   One step sets one value of the embedding to `options.size`.
  junk    The learner reads random tokens.
  rate    No fault: every learner's rate is `options.size` times lower before.

Without `options.reports`, the faulty learner reports no loss and no rate.
"""

from collections.abc import Iterator
from typing import Any

import jax
import ml_collections
import numpy as np

from ddiloco import configs
from ddiloco.config import Config
from ddiloco.lm import program
from ddiloco.lm.documents import Document
from experiments.languages._catalogues import read_messages

FAULTY_LEARNER = 1
LANGUAGES = ("de", "ru", "ja", "fr", "el", "ko", "pl", "ar")
_MESSAGES = 40  # in a document


def get_config() -> ml_collections.ConfigDict:
  """The quickstart's config with this program."""
  config = configs.get("quickstart")
  config.program = "experiments.studies._faulty:build"
  config.options = {"fault": "", "onset": 0, "size": 0.0, "reports": True}
  return config


def build(
  config: Config, learner: int | None, *, cache_dir: str
) -> program.LanguageModel:
  """The built-in program. The config's `inner.clock` must count rounds."""
  model = program.build(config, learner, cache_dir=cache_dir)
  fault = config.options["fault"]
  if fault == "rate" or (fault and learner == FAULTY_LEARNER):
    vars(model)["step"] = _FaultyStep(model, config)
  return model


class _FaultyStep:
  """Stands in for a model's method `step`."""

  def __init__(self, model: program.LanguageModel, config: Config) -> None:
    self._model, self._step = model, model.step
    self._fault, self._size = config.options["fault"], config.options["size"]
    self._onset = config.options["onset"]
    self._config = config
    self._rng = np.random.default_rng(config.seed)

  def __call__(self, state: Any, batch: Any, clock: int) -> tuple[Any, Any]:
    fault = self._fault if clock >= self._onset else ""
    if self._fault == "rate":
      rate = self._config.inner.learning_rate / (1 if fault else self._size)
      self._model.steer(self._config.with_keys("inner", learning_rate=rate))
    if fault == "junk":
      tokens = self._rng.integers(0, 256, batch.tokens.shape, np.int32)
      batch = batch._replace(tokens=tokens)
    state, metrics = self._step(state, batch, clock)
    if fault == "noise":
      params = jax.tree.map(self._add_noise, state.params)
      state = self._model.with_params(state, params)
    if fault == "value":
      self._fault = ""
      name = next(name for name in state.params if "embed" in name)
      table = np.array(state.params[name])
      table[ord("e"), 0] = self._size
      state = self._model.with_params(state, state.params | {name: table})
    return state, metrics if self._config.options["reports"] else {}

  def _add_noise(self, tensor: jax.Array) -> np.ndarray:
    noise = self._rng.standard_normal(tensor.shape, np.float32)
    return np.asarray(np.asarray(tensor) + np.float32(self._size) * noise)


def read_translations(config: Config) -> Iterator[Document]:
  """Django's messages, in one language for each learner. It needs Django."""
  known = read_messages("django")
  for language in LANGUAGES[: config.learners.count]:
    texts = known[language]
    for i in range(0, len(texts), _MESSAGES):
      text = "\n".join(texts[i : i + _MESSAGES]) + "\n"
      labels = {"language": language}
      yield Document(f"{language}/{i}", text.encode(), language, labels)
