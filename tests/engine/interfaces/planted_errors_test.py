"""The type checker finds mistakes at the engine's interfaces."""

import pathlib
import subprocess
import sys

import pytest

ROOT = pathlib.Path(__file__).parents[3]
TRANSFER = "ddiloco/engine/_learner/transfer.py"
PLANTED = {
  "place.compute.state_receiver(": "place.compute.state_reciever(",
  "self._travel.digest": "self._travel.checksum",
  "header.parts[number]": "header.pieces[number]",  # of a job's result
  "self._checked(item.value)": "self._checked(item.data)",  # of a reply
  "store.put(keys.transfer_header": "store.putt(keys.transfer_header",
}


@pytest.mark.soak
@pytest.mark.live
@pytest.mark.long
def test_mypy_finds_each_planted_error(tmp_path):
  source, lines = (ROOT / TRANSFER).read_text(), set()
  for right, wrong in PLANTED.items():
    assert source.count(right) == 1, right
    lines.add(source[: source.index(right)].count("\n") + 1)
    source = source.replace(right, wrong)
  source += '\ndef misspelt() -> Job[None]:\n  yield store.Call("putt", ())\n'
  lines.add(source.count("\n"))
  shadow = tmp_path / "transfer.py"
  shadow.write_text(source)
  flags = "--shadow-file", TRANSFER, shadow
  command = sys.executable, "-m", "mypy", *flags, TRANSFER
  done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
  errors = [x for x in done.stdout.splitlines() if ": error:" in x]
  assert {int(x.split(":")[1]) for x in errors} == lines, done
