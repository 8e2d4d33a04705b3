"""Sends a process's metrics to Weights & Biases, for `live.metrics="wandb"`."""

import importlib.util
import os
import pathlib
import secrets

from ddiloco.config import ConfigError

NAME = "wandb"


def check_installed() -> None:
  """Raises `ConfigError` unless the client can be imported."""
  if importlib.util.find_spec("wandb") is None:
    raise ConfigError(
      f"live.metrics = {NAME!r} needs its client: pip install 'ddiloco[wandb]'"
    )


class WandbReceiver:
  """One W&B run. Those of a workdir share a group that is named after it.

  W&B's own environment variables choose the account, the project and the mode.
  """

  def __init__(self, workdir: pathlib.Path, actor: str) -> None:
    import wandb

    self._run = wandb.init(
      project=os.environ.get("WANDB_PROJECT", "ddiloco"),
      group=os.environ.get("WANDB_RUN_GROUP", workdir.name),
      name=actor,
      job_type=actor.partition("-")[0],
      id=secrets.token_hex(6),  # WANDB_RUN_ID names a loop's own run.
      dir=os.environ.get("WANDB_DIR", workdir),
      reinit="create_new",  # A joined loop's own wandb.run stays as it is.
      settings=wandb.Settings(console="off"),
    )

  def __call__(self, values: dict[str, float], step: int) -> None:
    """Logs the values."""
    self._run.log(values, step=step, commit=True)

  def close(self) -> None:
    """Ends the run, once everything is sent."""
    self._run.finish()
