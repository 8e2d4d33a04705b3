"""A comparison of runs names the settings that make it unequal."""

import types

from ddiloco import configs
from ddiloco.config import from_dict
from ddiloco.report import compare


def run_of(name, tokens=1000, **learners):
  config = configs.get(name)
  config.learners.update(learners)
  evaluation = {"round": 4, "tokens": tokens, "loss": 2.0}
  return types.SimpleNamespace(
    config=from_dict(config.to_dict()), evaluations=[evaluation]
  )


def test_unequal_outer_steps_batches_and_tokens_are_named(monkeypatch):
  monkeypatch.setattr(compare, "_places", lambda run: {"rounds": [4]})
  runs = {
    "a": run_of("quickstart"),
    "<b>": run_of("quickstart:diloco", tokens=1100, count=4),
  }
  lines = [
    "outer.spectral: True in a; False in <b>",
    "global batch: 24 in a; 32 in <b>",
    "tokens: 1,000 in a; 1,100 in <b>",
  ]
  text, page = compare.text(runs), compare.page(runs)
  for line in lines:
    assert line in text
    assert f"<li>{line.replace('<b>', '&lt;b&gt;')}</li>" in page


def test_runs_with_equal_settings_get_no_warning():
  runs = {
    "a": run_of("quickstart"),
    "b": run_of("quickstart:data_parallel", 1010),
  }
  assert len(compare.text(runs).splitlines()) == 3


def test_a_loss_per_estimated_byte_is_marked(monkeypatch):
  monkeypatch.setattr(compare, "_places", lambda run: {"rounds": [4]})
  runs = {"a": run_of("quickstart"), "b": run_of("quickstart")}
  runs["b"].evaluations[0]["bytes_estimated"] = 1.0
  _, exact, estimated = compare.text(runs).splitlines()
  assert exact.endswith("2.0000") and estimated.endswith("2.0000, estimated")
  page = compare.page(runs)
  assert "byte, estimated)" in page and "b: 2.0000, estimated" in page
