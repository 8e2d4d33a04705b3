"""Processes that only do what a test of faults needs: most of them sleep."""

from ddiloco.live.children import Child, Journal
from tests.live.processes import wait_for

IDLE = "import time; time.sleep(600)"
# Says when it can be told to end, and ends as a role does then. Its sleeps are
# short: Python handles a signal that arrives just before a sleep only after it.
POLITE = """
import signal, sys, time
signal.signal(signal.SIGTERM, lambda *_: sys.exit(4))
print("ready", flush=True)
for _ in range(6000):
  time.sleep(0.1)
"""


class Sleepers:
  """As much of a supervisor as faults ask for, and their `runner`."""

  def __init__(self, folder, names, scripts):
    """Takes the programs of those that do not sleep, by name."""
    self.journal = Journal(folder)
    self.children = {
      name: Child(
        name, ["-S", "-c", scripts.get(name, IDLE)], folder / f"{name}.log"
      )
      for name in names
    }

  def at_work(self, actor):
    return actor

  def __enter__(self):
    for child in self.children.values():
      child.start(self.journal)
    return self

  def __exit__(self, *error):
    for child in self.children.values():
      if child.process is not None:
        child.process.kill()
        child.process.wait()

  def look(self, round_=0):
    """What the supervisor does again and again."""
    self.runner.tick(round_)
    for child in self.children.values():
      child.poll(self.journal)

  def until(self, what, condition, round_=5):
    def done():
      self.look(round_)
      return condition()

    return wait_for(what, done)

  def proofs(self):
    return self.journal.lines("fault")

  def until_proof(self, round_=5):
    return self.until("proof in the journal", self.proofs, round_)[-1]
