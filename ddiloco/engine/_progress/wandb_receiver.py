"""Sends a process's metrics to Weights & Biases, for `live.metrics="wandb"`."""

import hashlib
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

  def __init__(self, workdir: pathlib.Path, actor: str, run_id: str) -> None:
    """Continues the actor's earlier W&B run, if `run_id` names its run."""
    import wandb

    own_id = hashlib.sha256(f"{run_id}/{actor}".encode()).hexdigest()[:12]
    self._run = wandb.init(
      project=os.environ.get("WANDB_PROJECT", "ddiloco"),
      group=os.environ.get("WANDB_RUN_GROUP", workdir.name),
      name=actor,
      job_type=actor.partition("-")[0],
      # WANDB_RUN_ID names a loop's own run.
      id=own_id if run_id else secrets.token_hex(6),
      resume="allow" if run_id else None,
      dir=os.environ.get("WANDB_DIR", workdir),
      reinit="create_new",  # A joined loop's own wandb.run stays as it is.
      settings=wandb.Settings(console="off"),
    )
    # A script's wandb.init would return an active run, or finish it.
    if hide := getattr(wandb.setup(), "remove_active_run", None):
      hide(self._run)
    self._first_step = self._offset = 0
    if self._run.resumed:
      self._run.log({}, commit=False)  # Until this, the client's step is 0.
      self._first_step = self._run.step

  def __call__(self, values: dict[str, float], step: int) -> None:
    """Logs the values."""
    # W&B drops steps below those that it has from before a restart.
    self._offset = max(self._offset, self._first_step - step)
    self._run.log(values, step=step + self._offset, commit=True)

  def close(self) -> None:
    """Ends the run, once everything is sent."""
    self._run.finish()
