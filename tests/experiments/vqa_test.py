"""Questions about images: their files, and a model that learns to look."""

import json
import math
import pathlib

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx
from PIL import Image

from ddiloco.config import Config, ConfigError, from_dict
from ddiloco.lm.params import abstract_decoder
from ddiloco.lm.program import build
from experiments.vqa import baselines
from experiments.vqa import data as vqa
from experiments.vqa.config import get_config
from tests.configs import override
from tests.lm.tiny import flat, tiny_config

SIZE, PATCH = 8, 4
COLOURS = {"red": (220, 20, 20), "green": (20, 200, 20), "blue": (20, 20, 220)}


def write_vqa(folder: pathlib.Path, train: int = 24, test: int = 6) -> str:
  """Squares of one colour in one of four corners; returns the folder."""
  for split, count in (("train", train), ("test", test)):
    (folder / split / "images").mkdir(parents=True)
    entries = []
    for i in range(count):
      colour = list(COLOURS)[i % 3]
      pixels = np.full((SIZE, SIZE, 3), 255, np.uint8)
      row, column = 4 * (i // 3 % 2), 4 * (i // 6 % 2)
      pixels[row : row + 4, column : column + 4] = COLOURS[colour]
      Image.fromarray(pixels).save(folder / split / "images" / f"{i}.png")
      where = ("top", "bottom")[row // 4]
      pair = [["which colour?", colour, i], ["where?", where, i]]
      entries += pair[:: (-1) ** i]  # both kinds in every second entry
    (folder / split / "questions.json").write_text(json.dumps(entries))
  return str(folder)


def vqa_config(path: str, **groups: dict) -> Config:
  config = tiny_config(
    path,
    model={"image_size": SIZE, "patch_size": PATCH},
    data={
      "source": "experiments.vqa.data:open_data",
      "tokenizer": "bpe",
      "vocab_size": 280,
      "sequence_length": 20,
      "shards": 2,
    },
    eval={"sequences": 12, "batch_size": 5},
    inner={"warmup": 100, "decay": 10_000},
  )
  return override(config.to_dict(), groups)


@pytest.fixture(name="path", scope="module")
def path_fixture(tmp_path_factory) -> str:
  return write_vqa(tmp_path_factory.mktemp("vqa") / "data")


@pytest.mark.parametrize("tokenizer", ["byte", "bpe"])
def test_samples_are_questions_whose_answers_are_targets(path, tokenizer):
  options = {"byte": {"vocab_size": 1024}}.get(tokenizer, {})  # the default
  config = vqa_config(
    path, data={"tokenizer": tokenizer, "sequence_length": 24, **options}
  )
  data = vqa.open_data(config)
  entries = vqa.read_questions(pathlib.Path(path) / "train/questions.json")
  assert len(data.train.tokens) == len(entries) == 48
  for i, entry in enumerate(entries):
    tokens, targets = data.train.tokens[i], data.train.targets[i]
    separators = np.nonzero(tokens == data.tokenizer.separator)[0]
    start, middle, end = separators[:3]
    assert start == 0
    decode = data.tokenizer.decode
    assert decode(tokens[1:middle]).decode() == entry.question
    assert decode(tokens[middle + 1 : end]).decode() == entry.answer
    # The target at j is the token at j + 1: the answer and its end.
    expected = [middle <= j < end for j in range(24)]
    assert targets.astype(bool).tolist() == expected


def test_a_batch_has_its_samples_and_blank_rows(path):
  train = vqa.open_data(vqa_config(path)).train
  batch, alone = train.batch([5, 3], 4), train.batch([3], 1)
  assert batch.mask.tolist() == [1, 1, 0, 0]
  for whole, row in zip(*map(jax.tree.leaves, (batch, alone)), strict=True):
    np.testing.assert_array_equal(whole[1], row[0])
    assert not whole[2:].any()
  assert batch.counts.sum() == train.targets[[5, 3]].sum()


@pytest.mark.slow
def test_only_answers_are_trained_on(path):
  program = build(vqa_config(path), 0)
  batch = program.batch(0, 5)
  state = program.init()
  # Nothing of the padding, and no question's token, is a target.
  garbage = batch.tokens.copy()
  last = batch.targets.shape[1] - np.argmax(batch.targets[:, ::-1], 1)
  for row in range(5):
    garbage[row, last[row] + 1 :] = 7
  results = []
  for tokens in (batch.tokens, garbage):
    copy = jax.tree.map(jnp.copy, state)
    after, metrics = program.step(copy, batch._replace(tokens=tokens), 1)
    results.append((flat(after.params), float(metrics["loss"])))
  assert results[0][1] == results[1][1]
  for name, value in results[0][0].items():
    np.testing.assert_array_equal(value, results[1][0][name], err_msg=name)


@pytest.mark.soak
def test_a_model_learns_to_look(path):
  # Of two shards, each would lack half of the pairs of image and question.
  config = vqa_config(path, data={"shards": 1}, learners={"count": 1})
  program = build(config, 0)
  state, clock = program.init(), 0
  before = program.evaluate(program.params(state))
  for i in range(80):
    batch = program.batch(8 * i, 8)
    state, _ = program.step(state, batch, clock)
    clock += program.tokens(batch)
  after = program.evaluate(program.params(state))
  # Colours and places cannot be guessed from the questions alone.
  assert before["accuracy"] < 0.5
  assert after["accuracy"] == 1.0
  assert after["loss"] < 0.2 * before["loss"]


def test_accuracy_is_that_of_greedy_decoding(path):
  config = vqa_config(path)
  program = build(config, None)
  params = program.params(program.init())
  # Random output, but not too far from the right one: half of the table.
  data = vqa.open_data(config).heldout
  graph, _ = abstract_decoder(config.model, 280, program.mesh)

  @jax.jit
  def greedy(params, tokens, images):
    counted = jnp.ones(tokens.shape, jnp.float32)
    decoder = nnx.merge(graph, params)
    last, _ = decoder.decode(tokens, counted, images)
    return jnp.argmax(decoder.logits(last), -1)

  exact = 0
  for i in range(len(data.tokens)):
    tokens = data.tokens[i : i + 1].copy()
    where = np.nonzero(data.targets[i])[0]
    tokens[0, where + 1] = 0
    for j in where:  # one token at a time, from its own output
      image = data.images[data.image[i]][None]
      tokens[0, j + 1] = greedy(params, tokens[:, :-1], image)[0, j]
    exact += np.array_equal(tokens[0], data.tokens[i])
  result = program.evaluate(params)
  assert result["accuracy"] == pytest.approx(exact / 12)


def flip_a_bit(path: pathlib.Path) -> None:
  """Of its pixels; what decompresses them does not notice."""
  content = bytearray(path.read_bytes())
  content[content.index(b"IDAT") + 12] ^= 1
  path.write_bytes(content)


def ask(*questions: list):
  return lambda path: path.write_text(json.dumps(questions))


@pytest.mark.parametrize(
  "name, damage, words",
  [
    ("train/images/5.png", flip_a_bit, "{path}"),
    ("test/images/2.png", pathlib.Path.unlink, "{path}"),
    (
      "train/images/3.png",
      Image.new("RGB", (9, 8)).save,
      "{path} has 9 x 8 pixels",
    ),
    ("train/questions.json", ask(["a?", "b"]), "{path} cannot be read"),
    (
      "train/questions.json",
      ask(["where? " * 30, "top", 0]),
      "data.sequence_length = 20",
    ),
  ],
)
def test_what_cannot_be_read_is_named(tmp_path, name, damage, words):
  config = vqa_config(write_vqa(tmp_path / "data"))
  damage(path := tmp_path / "data" / name)
  with pytest.raises(ConfigError) as error:
    build(config, None).check()
  assert words.format(path=path) in str(error.value)


@pytest.mark.parametrize("algorithm", ["decoupled_diloco", "data_parallel"])
def test_the_experiment_is_valid(algorithm):
  config = from_dict(get_config(algorithm).to_dict())
  assert config.model.image_size == 64
  assert math.prod(config.learners.batch_size) * config.learners.count == 48
  params = build(config, None).abstract_params()
  assert sum(x.size for x in jax.tree.leaves(params)) == 224_800


def test_baselines_count_training_questions_only(tmp_path):
  for split, entries in (
    ("train", [["a?", "x", 0], ["b?", "y", 0], ["b?", "y", 0], ["b?", "x", 0]]),
    ("test", [["a?", "x", 0], ["b?", "x", 0], ["b?", "y", 0], ["c?", "z", 0]]),
  ):
    (tmp_path / split).mkdir()
    (tmp_path / split / "questions.json").write_text(json.dumps(entries))
  # x and y are as common; b? is answered y; c? is unknown.
  assert list(baselines.accuracies(tmp_path).values()) == [0.5, 0.5]
