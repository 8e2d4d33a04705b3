"""The measured values that a study's table shows, with titles and formats."""

from collections.abc import Callable

from . import corpora

COLUMNS: dict[str, tuple[str, Callable[[float], str]]] = {
  "loss": ("loss", "{:.4f}".format),
  "loss_per_token": ("loss per token", "{:.4f}".format),
  "gain": ("gain", "{:.4f}".format),
  "merged": ("tokens merged", "{:.1%}".format),
  "real_h": ("real H, if the network raised it", "{:.0f}".format),
  "participants": ("updates per round", "{:.2f}".format),
  "rounds": ("rounds", "{:.0f}".format),
  "rounds_per_step": ("rounds per step", "{:.2f}".format),
  "up_bytes": ("upload, MB", lambda value: f"{value / 1e6:.0f}"),
  "down_bytes": ("download, MB", lambda value: f"{value / 1e6:.0f}"),
  "peak_bytes": ("peak upload, kB", lambda value: f"{value / 1e3:.0f}"),
  "memory_bytes": ("peak memory, GB", lambda value: f"{value / 1e9:.1f}"),
  "sequences_per_s": ("sequences per second", "{:.3g}".format),
  "mbps": ("link, Mbit/s", "{:,.1f}".format),
  "tokens": ("tokens, M", lambda value: f"{value / 1e6:.3f}"),
  corpora.KEY: ("passes over the data", "{:,.1f}".format),
  "virtual_s": ("simulated time, s", "{:.0f}".format),
  "goodput": ("goodput", "{:.1%}".format),
  "copy_s": ("one copy of the model, s", "{:.1f}".format),
  "rejoin_s": ("time to rejoin, s", "{:.1f}".format),
  "lost_steps": ("steps lost in rejoining", "{:.1f}".format),
  "refused": ("updates refused", "{:.2%}".format),
  "limited": ("updates scaled down", "{:.2%}".format),
  "dismissed": ("learners restarted", "{:.2g}".format),
  "excluded": ("learners excluded", "{:.2g}".format),
  "named": ("runs that name a learner", "{:.0%}".format),
}
# They are shown only for a study that has a claim about them.
RARE_COLUMNS = (
  "peak_bytes",
  "refused",
  "limited",
  "dismissed",
  "excluded",
  "named",
)
# A published page leaves these to its raw results.
MINOR_COLUMNS = "rounds", "rounds_per_step", "down_bytes"
