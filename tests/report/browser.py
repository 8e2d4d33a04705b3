"""A headless Chromium without a network, driven by the WebDriver protocol."""

import base64
import contextlib
import http.client
import json
import os
import re
import shutil
import signal
import subprocess

import pytest

from tests.live.processes import DEADLINE_S, wait_for

_FLAGS = (
  "--headless",
  "--disable-gpu",
  "--disable-quic",
  "--no-first-run",
  "--disable-background-networking",
  "--disable-component-update",
  "--disable-sync",
  "--disable-dev-shm-usage",
  "--no-proxy-server",
  "--host-resolver-rules=MAP * ~NOTFOUND",
  "--window-size=1280,1000",
)


class BrowserError(Exception):
  """The driver refused a command, for example while the page was reloading."""


class Browser:
  def __init__(self, port, profile):
    self._port, self._path = port, "/session"
    flags = [*_FLAGS, f"--user-data-dir={profile}"]
    if os.geteuid() == 0:  # Chromium's sandbox does not start for root.
      flags.append("--no-sandbox")
    options = {"args": flags}
    if binary := shutil.which("chromium"):
      options["binary"] = binary
    wanted = {
      "goog:chromeOptions": options,
      "goog:loggingPrefs": {"browser": "SEVERE"},
    }
    session = self._ask("POST", "", capabilities={"alwaysMatch": wanted})
    self._path += f"/{session['sessionId']}"

  def _ask(self, method, path, **body):
    link = http.client.HTTPConnection("127.0.0.1", self._port, DEADLINE_S)
    with contextlib.closing(link):
      data = json.dumps(body) if method == "POST" else None
      link.request(method, self._path + path, data)
      response = link.getresponse()
      value = json.load(response)["value"]
    if response.status != 200:
      raise BrowserError(value["message"])
    return value

  def open(self, path):
    self._ask("POST", "/url", url=path.as_uri())

  def set_width(self, width):
    """Emulates a screen, because a window is at least 500 pixels wide."""
    command = "Emulation.setDeviceMetricsOverride"
    size = {"width": width, "height": 1000}
    params = size | {"deviceScaleFactor": 1, "mobile": False}
    self._ask("POST", "/goog/cdp/execute", cmd=command, params=params)

  def run(self, script):
    """Returns the result of the body of a JavaScript function."""
    return self._ask("POST", "/execute/sync", script=script, args=[])

  def wait_for(self, what, script):
    """Returns the first true result of a script, across reloads."""

    def attempt():
      with contextlib.suppress(BrowserError):
        return self.run(f"if (document.readyState == 'complete') {{{script}}}")

    return wait_for(what, attempt)

  def list_errors(self):
    """Returns the errors on the console since the last call."""
    return [x["message"] for x in self._ask("POST", "/se/log", type="browser")]

  def save_screenshot(self, path):
    path.write_bytes(base64.b64decode(self._ask("GET", "/screenshot")))

  def close(self):
    self._ask("DELETE", "")


@contextlib.contextmanager
def start_browser(folder):
  """Yields a `Browser`; skips the test if there is none on this machine."""
  if not shutil.which("chromedriver"):
    pytest.skip("needs the programs chromium and chromedriver")
  log = folder / "chromedriver.log"
  with open(log, "wb") as output:
    driver = subprocess.Popen(
      ["chromedriver", "--port=0"],
      stdout=output,
      stderr=output,
      start_new_session=True,
    )
  try:
    started = r"started successfully on port (\d+)"
    port = wait_for("chromedriver", lambda: re.search(started, log.read_text()))
    with contextlib.closing(Browser(int(port[1]), folder / "profile")) as it:
      yield it
  finally:
    os.killpg(driver.pid, signal.SIGKILL)
    driver.wait()
