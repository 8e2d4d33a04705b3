"""The settings of the train step that may differ between learners."""

from ddiloco.config.schema import Config, learner_value


def for_learner(config: Config, learner: int) -> Config:
  """The config in which every learner computes its step as this one does.

  `model.remat`, `model.remat_keeps` and `model.fused_attention` then have the
  learner's values, and `learners.microbatches` has only its entry.
  """
  learners = config.learners
  remat = learner_value(learners.remat, learner)
  if remat != "model":
    keeps = "products" if remat == "products" else "nothing"
    config = config.with_keys("model", remat=remat != "none", remat_keeps=keeps)
  attention = learner_value(learners.attention, learner)
  if attention != "model":
    config = config.with_keys("model", fused_attention=attention == "fused")
  return config.with_keys(
    "learners",
    microbatches=(learner_value(learners.microbatches, learner),),
    remat=("model",),
    attention=("model",),
  )
