"""A Google Cloud project that is a folder, and a bucket on loopback."""

import os
import sys

import pytest

from tests.cloud import standin
from tests.live import processes, stores


class Cloud:
  """The test's handle on the stand-in project."""

  def __init__(self, folder):
    self.folder, self.exchange = folder, stores.new_gs_url()
    for program in standin.PROGRAMS:
      command = f"'{sys.executable}' -I -S '{standin.__file__}' {program}"
      standin.executable(folder / "bin" / program, command)
    self.variables = {
      "PATH": f"{folder / 'bin'}{os.pathsep}{os.environ['PATH']}",
      "STANDIN": str(folder),
      "STANDIN_OWNER": str(os.getpid()),
      "DDILOCO_RETRY_S": "0",
    }
    environment = processes.environment(**self.variables)
    environment.pop("PYTHONPATH", None)  # Hosts have only what is shipped.
    (folder / "project.json").write_text('{"doomed": []}')
    with self.project() as state:
      state.update(machines={}, secrets={}, calls={}, created=[])
      # `answers` has, by learner, the states in which its next requests end.
      # Commands that contain an entry of `broken` fail.
      state.update(boots=False, answers={}, broken=[], environment=environment)

  def project(self):
    return standin.project(self.folder)

  def get(self, name):
    with self.project() as state:
      return state[name]

  def set(self, **values):
    with self.project() as state:
      state.update(values)

  def roles(self):
    """The state of each machine, by role."""
    machines = self.get("machines")
    return {role_of(name): machines[name]["state"] for name in machines}

  def created(self, role):
    return [x for x in self.get("created") if role_of(x["name"]) == role]

  def change(self, role, new):
    """Does what Google would: grants a request, preempts a slice, ..."""
    with self.project() as state:
      (name,) = (x for x in state["machines"] if role_of(x) == role)
      machine = state["machines"][name]
      standin.shut_down(state, machine)
      machine["state"] = new
      if new == "ACTIVE":
        standin.boot(self.folder, state, machine)
      elif not new:
        del state["machines"][name]

  def logs(self):
    """The ends of all hosts' logs, to explain a failure."""
    files = sorted(self.folder.glob("hosts/*/logs/*"))
    return "\n".join(f"== {x}\n{x.read_text()[-1500:]}" for x in files)


def role_of(name):
  return "-".join(name.split("-")[-2:])


@pytest.fixture
def cloud(tmp_path, monkeypatch):
  made = Cloud(tmp_path / "cloud")
  for name, value in made.variables.items():
    monkeypatch.setenv(name, value)
  yield made
  print(made.logs())
  with made.project() as state:
    for machine in state["machines"].values():
      standin.shut_down(state, machine)
