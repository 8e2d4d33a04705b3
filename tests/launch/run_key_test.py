"""The run key's file, and the door of runs with another key or none."""

import os

import pytest

from ddiloco.live.run.exchanges import open_exchange, read_key
from ddiloco.protocol import keys
from tests.launch.commands import assert_user_error, contents, launch
from tests.live.processes import run_flags


def make_key(path, secret=b"0123456789abcdef0123456789abcdef", mode=0o600):
  path.write_bytes(secret)
  path.chmod(mode)
  return path


def make_pipe(path):
  os.mkfifo(path, 0o600)


BAD_KEYS = {
  "missing": (lambda path: None, ["No such file", "head -c 32 /dev/urandom >"]),
  "a pipe": (make_pipe, ["is not a file", "chmod 600"]),
  "short": (
    lambda path: make_key(path, b"x" * 31),
    ["holds 31 bytes; a key has 32", "head -c 32 /dev/urandom >"],
  ),
  "long": (
    lambda path: make_key(path, b"x" * 5000),
    ["holds 4097 bytes or more", "32 to 4096"],
  ),
  "for the group": (
    lambda path: make_key(path, mode=0o640),
    ["open to others (mode 640)", "chmod 600", "make a new key"],
  ),
}


@pytest.mark.parametrize("make, words", BAD_KEYS.values(), ids=BAD_KEYS.keys())
def test_a_key_that_is_none_or_no_secret(tmp_path, make, words):
  path = tmp_path / "key"
  make(path)
  told = launch("local", *run_flags(tmp_path / "run"), f"--run_key_file={path}")
  assert_user_error(told, f"--run_key_file={path}", *words)
  assert not (tmp_path / "run/exchange").exists()


def test_a_key_of_any_bytes_is_taken_whole(tmp_path):
  stored, digests = b"\0\n" * 16, set()
  for number, secret in enumerate([stored, stored + b"\n", stored[:-1] + b"x"]):
    path = make_key(tmp_path / f"key-{number}", secret, mode=0o400)
    digests.add(read_key(str(path)).fingerprint)
  assert len(digests) == 3


def start(workdir, key):
  """Starts a run with or without a key, as far as its first commit."""
  url = str(workdir / "exchange")
  exchange = open_exchange(url, key and read_key(str(key)))
  exchange.put_if_absent(keys.commit(0), b"genesis")


NONE_GIVEN = "a", None, ["is signed with a run key", "Give --run_key_file"]
NEEDLESS = None, "a", ["not signed with a run key", "leave out --run_key_file="]
OTHER = "a", "b", ["another run key than", "that the run was started with"]


@pytest.mark.parametrize(
  "module, theirs, ours, words",
  [
    ("local", *NONE_GIVEN),
    ("local", *NEEDLESS),
    ("local", *OTHER),
    ("learner", *OTHER),
    ("report", *NONE_GIVEN),
    ("replay", *NEEDLESS),
    ("simulate", *OTHER),
  ],
)
def test_only_its_own_key_opens_a_run(tmp_path, module, theirs, ours, words):
  made = {name: make_key(tmp_path / name, name.encode() * 32) for name in "ab"}
  workdir = tmp_path / "run"
  start(workdir, made.get(theirs))
  before = contents(workdir)
  flags = (
    run_flags(workdir)
    if module in ("local", "learner", "simulate")
    else [f"--workdir={workdir}"]
  )
  if ours:
    flags.append(f"--run_key_file={made[ours]}")
  result = launch(module, *flags)
  assert_user_error(result, str(workdir), "commit/000000000", *words)
  left = {p: x for p, x in contents(workdir).items() if p.name != "lock"}
  assert left == before


def test_a_swarm_has_no_key(tmp_path):
  path = make_key(tmp_path / "key")
  result = launch("swarm", f"--run_key_file={path}")
  assert_user_error(result, "--run_key_file has no effect on a swarm")
