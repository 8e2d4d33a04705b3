"""Lists a run's snapshots, or starts a new run from one of them.

  ddiloco restore --workdir=runs/a [--exchange=URL]   # lists the snapshots
  ddiloco restore --workdir=runs/a --round=240 --into=runs/b
  ddiloco restore --workdir=runs/a --newest --into=runs/b

A run keeps restore points by default. They are listed with the snapshots,
which a run takes with --config.snapshot.every_rounds=100. --newest needs
neither: it continues a damaged run from its newest commit, and only a damaged
fragment goes back.

A run of ddiloco.join is only created: its scripts then join the new run.
"""

import pathlib
import shlex
import shutil

from absl import flags

from ddiloco.config import OWN_LOOP, Config, ConfigError
from ddiloco.config.types import Exit
from ddiloco.engine import restoring
from ddiloco.live.run import exchanges, releases, resolving, restore, stored_run
from ddiloco.live.run import workdir as workdir_lib
from ddiloco.protocol import numbering
from ddiloco.report import folders
from ddiloco.report.wording import printable

from . import command, common, local

ROUND = flags.DEFINE_integer(
  "round", None, "Round of the snapshot or restore point to restore."
)
NEWEST = flags.DEFINE_boolean(
  "newest",
  False,
  "Restore the newest intact commit; the learners' optimizers start fresh.",
)
INTO = flags.DEFINE_string("into", None, "Workdir of the new run.")
INTO_EXCHANGE = flags.DEFINE_string(
  "into_exchange", "", "URL of the new run's exchange; default: in its workdir."
)
LEARNERS = flags.DEFINE_integer(
  "learners", None, "Number of learners in the new run; default: the same."
)
VERIFY = flags.DEFINE_boolean(
  "verify",
  False,
  "When listing, check snapshots of over 1 GiB for damage too. This reads "
  "them in full.",
)
START = flags.DEFINE_boolean(
  "start", True, "Train the new run; with --nostart, only create it."
)


def _announce(
  into: pathlib.Path, cut: restoring.Cut, latest: Config, config: Config
) -> None:
  t = numbering.get_round(cut.manifest.commit)
  print(printable(f"{into} holds a run that continues from round {t}."))
  for remark in restore._remarks(cut, latest, config):
    print(printable(remark))


def _prepare_for_loops(workdir: pathlib.Path, into: pathlib.Path) -> None:
  """Copies what `export` needs of a loop's workdir, and says how to train."""
  from ddiloco.loop import initial  # imports JAX

  (into / "cache").mkdir(exist_ok=True)
  for name in initial.SHAPES, initial.VALUES:
    if (workdir / "cache" / name).exists():
      shutil.copyfile(workdir / "cache" / name, into / "cache" / name)
  place = url = INTO_EXCHANGE.value or str(into)
  if INTO_EXCHANGE.value and "://" not in url:  # Else it would be a workdir.
    place = f"file://{pathlib.Path(url).absolute()}"
  print(printable(f"To train, let your scripts join {place!r}."))


def main() -> int:
  """Lists a run's snapshots, or starts a new run from one of them."""
  workdir = common.workdir()
  source = common.open_exchange(workdir)
  releases.substitute_first_commit(source, workdir)
  stored_run.has_run(source)  # refuses one without arrays
  if ROUND.value is not None and NEWEST.value:
    raise ConfigError("--round and --newest: give one of them.")
  if ROUND.value is None and not NEWEST.value:
    common.warn_of_unused_config()
    print(restore.table(source, verify=VERIFY.value))
    return Exit.OK
  if not INTO.value:
    raise ConfigError("--into is missing: name a workdir for the new run.")
  into = pathlib.Path(INTO.value).absolute()
  if into == workdir:
    raise ConfigError(
      "--into is the same as --workdir. Name another directory for the new run."
    )
  if common.CONFIG.value is not None:
    if LEARNERS.value is not None:
      raise ConfigError(
        "--learners and --config both say how many learners there are: give "
        f"--config.learners.count={LEARNERS.value} instead of --learners."
      )
    config = common.config(workdir)
  else:
    config = restore.config_of(source, workdir, LEARNERS.value)
  config = resolving.deal_cores(config)
  url = workdir_lib.exchange_url(into, INTO_EXCHANGE.value)
  target = common.open_exchange_at(url)
  if NEWEST.value:
    import jax

    jax.config.update("jax_platforms", "cpu")  # devices are the learners'
    cut = restore.newest(source, config)
  else:
    cut = restore.find(source, ROUND.value, config)
  own = None if common.CONFIG.value is None else common._given_config()
  given = restore._with_settings_of(cut, config, own)
  config = restore._with_own_checkpoints(given, source, workdir)
  folders.refuse_foreign(into)
  workdir_lib.check_run(into, target)
  exchanges.check_vacant(target)
  is_new = not into.exists()
  into.mkdir(parents=True, exist_ok=True)
  with workdir_lib.lock(into):
    try:
      restore.restore(source, cut, target, config)
    except ConfigError:
      if is_new:
        shutil.rmtree(into)
      raise
    workdir_lib.claim(into, target)
    resolving.settle_config(into, config, started=True)
  _announce(into, cut, stored_run.config_of_run(workdir, source), config)
  if config.live.checkpoints != given.live.checkpoints:
    print(
      "Its checkpoints are kept apart from the original run's. If you resume "
      "it with --config, add --config.live.checkpoints="
      + printable(shlex.quote(config.live.checkpoints))
    )
  if config.program == OWN_LOOP:
    _prepare_for_loops(workdir, into)
    return Exit.OK
  if not START.value:
    print(printable(f"To train: ddiloco local --workdir={into}"))
    return Exit.OK
  return local.train(into, config, (), target)


if __name__ == "__main__":
  command.run(main)
