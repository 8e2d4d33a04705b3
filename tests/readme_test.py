"""What README.md and the other pages show works as shown."""

import functools
import importlib.util
import pathlib
import re
import runpy
import shlex

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from ddiloco import _cli, _config_flag
from ddiloco.planning.assumptions import Assumptions, Prices
from ddiloco.planning.bandwidth import Link
from ddiloco.planning.goodput import Cluster
from ddiloco.protocol import faults
from experiments import study
from tests.engine.regression import free_config, make_world

ROOT = pathlib.Path(__file__).parents[1]
SITE = runpy.run_path(str(ROOT / "docs" / "pages.py"))
PAGES = {
  path: (ROOT / path).read_text(encoding="utf-8")
  for path in SITE["reached"]()
  if path.endswith(".md") and (ROOT / path).exists()
} | {path: made() for path, made in SITE["MADE"].items()}
README = PAGES["README.md"]
# Of which commands make flags.
OPTIONS = {kind.__name__: kind for kind in (Assumptions, Cluster, Link, Prices)}


def code_with(words: str) -> str:
  """The README's piece of Python that has these words."""
  pieces = re.findall(r"```python\n(.*?)```", README, re.DOTALL)
  (code,) = [piece for piece in pieces if words in piece]
  return code


def test_its_program_trains_as_written():
  optimizer = optax.adam(0.1)

  @jax.jit
  def my_jitted_step(state, batch):
    params, inner = state
    loss, grads = jax.value_and_grad(
      lambda p: jnp.mean((batch - p["mean"][None]) ** 2)
    )(params)
    updates, inner = optimizer.update(grads, inner, params)
    return (optax.apply_updates(params, updates), inner), {"loss": loss}

  def my_data(shard, first_sample, count):
    rng = np.random.default_rng((shard, first_sample))
    return rng.normal(3, 1, (count, 16)).astype(np.float32)

  code = code_with("class Program")
  names = {
    "my_params": lambda: {"mean": jnp.zeros(16), "spread": jnp.ones(16)},
    "optimizer": optimizer,
    "my_data": my_data,
    "my_jitted_step": my_jitted_step,
  }
  exec(compile(code, "README.md", "exec"), names)
  config = free_config(2, stop={"rounds": 60})  # more fragments than tensors
  programs = [names["build"](config, learner) for learner in (0, 1)]
  mean, spread = make_world(config, *programs).run().params_at(60)
  assert np.all(np.abs(mean - 3) < 1) and np.all(spread == 1)


def commands(text: str) -> list[list[str]]:
  """The words of every piece of code in a page that has flags."""
  text = re.sub(r"```.*?```", "", text, flags=re.DOTALL)
  text = text.replace("\\\n", " ")
  code = re.findall(r"^    .+", text, re.MULTILINE)
  prose = re.sub(r"^    .+", "", text, flags=re.MULTILINE)
  code += re.findall("`([^`]+)`", prose)  # which may go on in the next line
  return [
    shlex.split(re.sub(r"[][]", "", piece), comments=True)
    for piece in code
    if re.search(r"(^|\s)\[?--\w|python -m", piece)
  ]


def module_and_flags(words: list[str]) -> tuple[str, list[str]] | None:
  """The module of a command and what follows it; None if it is no command."""
  if "-m" in words:
    words = words[words.index("-m") + 1 :]
  elif words[:1] != ["ddiloco"]:
    return None
  if words[0] != "ddiloco":
    return words[0], words[1:]
  if len(words) == 1 or words[1] in ("--help", "--version", "COMMAND"):
    return None
  assert words[1] in _cli.NAMES, words
  module = _cli.module_of(words[1]).removeprefix("ddiloco._")
  return module, [word for word in words[2:] if word != "--help"]


@functools.cache
def known_flags(module: str) -> frozenset[str]:
  """The flags of a command, those it shares with others included."""
  spec = importlib.util.find_spec(module)
  assert spec is not None, module
  source = pathlib.Path(spec.origin).read_text(encoding="utf-8")
  names = re.findall(r'\b(?:DEFINE_\w+|Output)\(\s*"(\w+)"', source)
  names += ["config"] * ("_config_flag.define(" in source)
  for kind in re.findall(r"command\.options\((?:\w+\.)?(\w+)", source):
    names += OPTIONS[kind].__dataclass_fields__
  imports = r"^ *from (\.[.\w]*|experiments[.\w]*) import ([\w, ]+)"
  for package, imported in re.findall(imports, source, re.M):
    package = importlib.util.resolve_name(package, spec.parent)
    if (ROOT / package.replace(".", "/")).is_dir():
      for name in imported.partition(" as ")[0].split(", "):
        names += known_flags(f"{package}.{name}")
    else:
      names += known_flags(package)
  return frozenset(names)


def config_of(words: list[str]):
  """The config that a command reads from these flags, checked."""
  given = [
    word
    for word in words
    if re.match(r"--config(=.*/.*\.py(:\w+)?$|\.)", word)
    or re.fullmatch(r"--config=\w+(:\w+)?", word)
    and _config_flag.shipped_name(word.partition("=")[2])
  ]
  if not any(word.startswith("--config=") for word in given):
    given.insert(0, "--config=experiments/quickstart/config.py")
  return study.config_of(given)


@pytest.mark.parametrize("page", PAGES)
def test_commands_have_the_flags_that_they_are_shown_with(page):
  for words in commands(PAGES[page]):
    if found := module_and_flags(words):
      module, rest = found
      shown = {m[1] for word in rest if (m := re.match(r"--(\w+)", word))}
      assert shown <= known_flags(module), words


@pytest.mark.parametrize("page", PAGES)
def test_configs_and_fault_scripts_are_legal(page, monkeypatch):
  monkeypatch.chdir(ROOT)
  for words in commands(PAGES[page]):
    if any(word.startswith("--config") for word in words):
      config_of(words)
    for word in words:
      if word.startswith("--faults=at "):
        assert faults.parse(word.partition("=")[2])


def test_the_pages_show_many_commands():
  shown = [words for text in PAGES.values() for words in commands(text)]
  assert sum(bool(module_and_flags(words)) for words in shown) > 60


def test_every_command_has_a_place_in_the_catalogue():
  for path in (ROOT / "launch").glob("*.py"):
    if "__main__" in path.read_text(encoding="utf-8"):
      assert f"### ddiloco {path.stem}\n" in PAGES["docs/commands.md"]


@pytest.mark.parametrize(
  "page", [page for page in PAGES if page not in SITE["MADE"]]
)
def test_links_lead_somewhere(page):
  for path in SITE["linked"](page):
    assert (ROOT / path).exists(), path


def test_its_layout_names_every_folder():
  listed = set(re.findall(r"^    (\w[\w/]*)/ ", README, re.M))
  there = {
    path.relative_to(ROOT).as_posix()
    for parent in (ROOT / "ddiloco", ROOT)
    for path in parent.iterdir()
    if path.is_dir() and list(path.glob("*.py"))
  }
  there.discard("ddiloco")
  assert listed >= there - {"docs", "build"}, there - listed
