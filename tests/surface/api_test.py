"""Which changes of Python names and signatures count as breaks."""

import pytest

from tests.surface import api

FUNCTION = "def f(a, b=1, *, c=2): ..."
METHOD = "class A:\n  def run(self, x): ..."
DATACLASS = "import dataclasses\n@dataclasses.dataclass\nclass A:\n  x: int\n"
RECORD = "from typing import NamedTuple\nclass A(NamedTuple):\n"
EXPORT = {"__init__": "from ddiloco.m import f", "m": FUNCTION}


def breaks(folder, old, new):
  """Takes the source of ddiloco.m, or that of several modules by name."""
  for side, files in ("old", old), ("new", new):
    files = {"m": files} if isinstance(files, str) else files
    for name, source in ({"__init__": ""} | files).items():
      path = folder / side / "ddiloco" / f"{name}.py"
      path.parent.mkdir(parents=True, exist_ok=True)
      path.write_text(source)
  return list(
    api.breaks(api.read(folder / "old"), folder / "new", tuple_lengths=True)
  )


@pytest.mark.parametrize(
  "old, new, message",
  [
    (FUNCTION, {}, "the module ddiloco.m was removed"),
    ({"plain/m": "X = 1"}, {"plain/m": ""}, "ddiloco.plain.m.X was removed"),
    ("A, B = 1, 2", "A = 1", "ddiloco.m.B was removed"),
    (FUNCTION, "", "ddiloco.m.f was removed"),
    (FUNCTION, "from ddiloco.gone import f", "ddiloco.m.f was removed"),
    (EXPORT, {"m": FUNCTION}, "ddiloco.f was removed"),
    (FUNCTION, "f = 3", "f: is no longer a function"),
    (FUNCTION, "def f(a, b=1): ...", "f: parameter was removed: c"),
    (FUNCTION, "def f(a, b, *, c=2): ...", "f: parameter is now required: b"),
    (FUNCTION, "def f(a, *, b=1, c=2): ...", "f: parameter kind was changed"),
    (FUNCTION, "def f(a, z=0, b=1, *, c=2): ...", "was moved: b"),
    (FUNCTION, "def f(a, b=1, *, c=2, d): ...", "added as required: d"),
    (FUNCTION, "def g(a, b=1): ...\nf = g", "f: parameter was removed: c"),
    (METHOD, "", "ddiloco.m.A was removed"),
    (METHOD, "class A: ...", "ddiloco.m.A.run was removed"),
    (METHOD, METHOD.replace(", x", ""), "A.run: parameter was removed: x"),
    ("class E(ValueError): ...", "class E(OSError): ...", "from ValueError"),
    (DATACLASS, DATACLASS + "  y: int", "A: parameter was added as required"),
    (RECORD + "  x: int", RECORD + "  x: int\n  y: int", "as required: y"),
    (RECORD + "  x: int", RECORD + "  x: int\n  y: int = 0", "a field: y"),
  ],
)
def test_a_break_is_named(tmp_path, old, new, message):
  (found,) = breaks(tmp_path, old, new)
  assert message in found


@pytest.mark.parametrize(
  "old, new",
  [
    ("WIRE_FORMAT = 9", "WIRE_FORMAT = 10"),
    ({"__init__": "__version__ = '1'"}, {"__init__": "__version__ = '2'"}),
    (FUNCTION, "def f(a: int, b=5, z=0, *, c=2, d=3): ...\ndef g(): ..."),
    (FUNCTION, {"m": "from ._new import f", "_new": FUNCTION}),
    (FUNCTION, {"m": "from ddiloco._new import *", "_new": FUNCTION}),
    (FUNCTION, FUNCTION.replace("f(", "g(") + "\nf = g"),
    (METHOD, METHOD.replace("A", "_Base") + "\nclass A(_Base): ..."),
    (DATACLASS, DATACLASS + "  y: int = 0"),
    ({"m": "import os\ndef _f(): ...", "_private": FUNCTION}, ""),
  ],
)
def test_a_compatible_change_passes(tmp_path, old, new):
  assert breaks(tmp_path, old, new) == []
