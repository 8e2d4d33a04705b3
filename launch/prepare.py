r"""Tokenizes text once, for many runs or machines.

  ddiloco prepare --input='data/*.parquet' \
    --tokenizer=gemma/tokenizer.json --output=gs://bucket/tokens
  ddiloco prepare --config=quickstart --output=tokens

It prints the flags that make a run read the tokens. If it is interrupted, the
same command continues. Tokens for a bucket are first written into --workdir
(default: runs), and then uploaded.
"""

import os
import pathlib
import re
import shlex

from absl import flags

from ddiloco.config import Config, from_dict

from . import command, common

INPUT = flags.DEFINE_string(
  "input",
  None,
  "A directory or pattern of .txt, .jsonl or .parquet files; hf:NAME[:SUBSET] "
  "or tfds:NAME; or a module:function. Or give --config to use its data.",
)
FIELDS = flags.DEFINE_list(
  "fields",
  None,
  "Fields to read from each row: NAME or PROMPT,NAME; default: text.",
)
TOKENIZER = flags.DEFINE_string(
  "tokenizer", None, "A tokenizer.json; default: the config's, or bytes."
)
OUTPUT = flags.DEFINE_string(
  "output", None, "The directory to create, or gs://bucket/folder."
)


def main() -> None:
  """Writes the tokens, and says how many there are and how to read them."""
  command.need("output", "input" if common.CONFIG.value is None else "config")
  os.environ["JAX_PLATFORMS"] = "cpu"
  from ddiloco.lm import corpus, export, writing  # imports JAX

  config, bucket = _config(), None
  folder = pathlib.Path(OUTPUT.value).absolute()
  if "://" in OUTPUT.value:
    bucket = writing.Bucket(OUTPUT.value)
    name = f"tokens-{writing.text_key(config)}"
    folder = pathlib.Path(common.WORKDIR.value or "runs", name)
  else:
    export.check_output(folder)
  if not (folder / writing.MANIFEST).exists():
    writing.write_tokens(config, folder, resumable=True)
  tokens = corpus.open_tokens(folder, config.data)
  if bucket is not None:
    bucket.take(folder)
  path = OUTPUT.value if bucket else folder
  keys = {"source": "tokens", "path": path, "tokenizer": "byte"} | {
    key: value
    for key in writing.options(config.data)
    if (value := getattr(config.data, key)) != getattr(Config().data, key)
  }
  print(
    f"{len(tokens.train):,} tokens, {len(tokens.heldout):,} held out. Runs "
    "read them with\n ",
    *(f"--config.data.{k}={shlex.quote(str(v))}" for k, v in keys.items()),
  )


def _config() -> Config:
  """The config that was given, or the default one, with what the flags say."""
  from ddiloco.lm import tokenizer

  if common.CONFIG.value is None:
    values = Config().to_dict() | {"stop": {"rounds": 1}}
  else:
    values = common.any_config().to_dict()
  data, path = values["data"], INPUT.value
  if path and re.fullmatch(r"(?!hf:|tfds:)[\w.]+:\w+", path):
    data["source"] = path
  elif path:
    data |= {"source": "files", "path": path}
  if FIELDS.value:
    data["fields"] = FIELDS.value
  if TOKENIZER.value:
    ids = len(tokenizer.from_file(pathlib.Path(TOKENIZER.value)).token_bytes)
    data |= {"tokenizer": "file", "vocab_size": ids}
    data["tokenizer_path"] = TOKENIZER.value
  return from_dict(values)


if __name__ == "__main__":
  command.run(main)
