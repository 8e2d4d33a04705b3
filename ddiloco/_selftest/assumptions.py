"""Turns the results of self-tests into a plan's assumptions.

- `--wan_gbps`: the rate of a transfer of up to 512 MiB, in the slower
  direction.
- `--latency_s`: half of the median time to read a small record.
- `--request_gbps`: the rate of one request of `live.part_bytes`, in the slower
  direction.
- `--mfu`: the MFU in the check `exchange`, if the device's peak is known.
- `--compile_s`: the compile times of the checks `steps` and `exchange`
  together.
- `--checkpoint_gbps`: the rate at which the checkpoint was saved.
"""

from collections.abc import Iterator, Sequence

from ddiloco._selftest import record
from ddiloco.config import Config, ConfigError
from ddiloco.live.log import logger
from ddiloco.report._terminal import printable


def measured(paths: Sequence[str], config: Config) -> dict[str, float]:
  """The fields of `Assumptions` that these files measure; `ConfigError`.

  A plan assumes the same of all islands, so the worst value of each is taken.
  """
  values: dict[str, float] = {}
  for path in paths:
    for name, value in _of_file(path, config):
      worst = max if name in ("latency_s", "compile_s") else min
      values[name] = worst(value, values.get(name, value))
  return values


def _of_file(path: str, config: Config) -> Iterator[tuple[str, float]]:
  report = record.read(path)
  if report.failed:
    raise ConfigError(
      f"--selftest={path} has failed checks: "
      f"{printable(', '.join(report.failed))}. Fix them, and run ddiloco "
      "selftest again."
    )
  if store := report.store:
    yield "wan_gbps", min(store.up_gbps, store.down_gbps)
    yield "latency_s", store.round_trip_s / 2
    yield "request_gbps", store.request_gbps
  if report.model != record.model_digest(config):
    logger.warning(
      "%s was measured with another model or sequence length, so its MFU, "
      "compile time and checkpoint rate are not used",
      path,
    )
    return
  if report.with_exchange and report.with_exchange.mfu:
    yield "mfu", report.with_exchange.mfu
  if report.without_exchange and report.with_exchange:
    # The first compiles the step, and the second the exchange's programs.
    series = report.without_exchange, report.with_exchange
    yield "compile_s", sum(steps.compile_s for steps in series)
  if (saved := report.checkpoint) and saved.bytes:
    yield "checkpoint_gbps", 8 * saved.bytes / saved.save_s / 1e9
