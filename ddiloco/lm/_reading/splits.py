"""Recognizes training, validation and test files by their names.

In the name of a text file or a directory, a keyword among other words counts
only if there is a training file to match, as with `wiki.train.txt` and
`wiki.test.txt`. So `blood test.txt` is trained on.
"""

import re
from collections.abc import Sequence

TRAIN, VALIDATION, TEST = "train", "validation", "test"
# The keywords that the Hugging Face hub recognizes, and "heldout".
_KEYWORDS = {
  "train": TRAIN,
  "training": TRAIN,
  "validation": VALIDATION,
  "valid": VALIDATION,
  "val": VALIDATION,
  "dev": VALIDATION,
  "heldout": VALIDATION,
  "test": TEST,
  "testing": TEST,
  "eval": TEST,
  "evaluation": TEST,
}
# Words that say nothing about a file's content, as in test-00000-of-00002.
_FILLERS = frozenset(["of", "part", "shard", "split", "set", "data"])
_WORD = re.compile(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])|[^\W\d_a-zA-Z]+")


def _words(name: str) -> list[str]:
  words = (word.lower() for word in _WORD.findall(name))
  # "testset" is one of the keywords too.
  return [word.removesuffix("set") for word in words if word not in _FILLERS]


def _split_and_rest(name: str) -> tuple[str, tuple[str, ...]]:
  """The split of the last keyword in a name, and the name's other words."""
  words = _words(name)
  for i in reversed(range(len(words))):
    if words[i] in _KEYWORDS:
      return _KEYWORDS[words[i]], (*words[:i], *words[i + 1 :])
  return "", tuple(words)


def is_split_name(name: str) -> bool:
  """Whether a name says nothing but a split, as `test` and `val_2` do."""
  split, rest = _split_and_rest(name)
  return bool(split) and not rest


def splits_of(stems: Sequence[str], is_text: Sequence[bool]) -> list[str]:
  """The split of each file, given its relative path without extensions.

  A folder or file whose name is only a keyword decides, the outermost first. A
  keyword among other words counts in the name of a file of rows. Names of
  folders and text files are often titles, such as "blood test". There it counts
  only beside a training file or folder of otherwise the same name.
  """
  paths = [stem.split("/") for stem in stems]
  parsed = {name: _split_and_rest(name) for path in paths for name in path}
  training = {rest for split, rest in parsed.values() if split == TRAIN}
  unmarked = {
    (stem.rpartition("/")[0], parsed[path[-1]][1])
    for stem, path in zip(stems, paths, strict=True)
    if not parsed[path[-1]][0]
  }

  def split_of(path: list[str], is_title: bool) -> str:
    for name in path:
      split, rest = parsed[name]
      if split and (not rest or rest in training):
        return split
    split, rest = parsed[path[-1]]
    if split and (not is_title or ("/".join(path[:-1]), rest) in unmarked):
      return split
    return TRAIN

  found = [split_of(*pair) for pair in zip(paths, is_text, strict=True)]
  if len(set(found)) == 1 and all(x[0] == paths[0][0] and x[1:] for x in paths):
    # A folder that holds everything, such as test_data, may hold splits.
    inner = splits_of([stem.partition("/")[2] for stem in stems], is_text)
    return inner if len(set(inner)) > 1 else found
  return found
