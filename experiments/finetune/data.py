"""Prompts and replies from the speeches that pre-training holds out."""

import re
from collections.abc import Iterator

from ddiloco.config import Config
from ddiloco.lm.documents import Document, read_documents


def replies(config: Config) -> Iterator[Document]:
  """Yields sentences, each with its first three words as the prompt."""
  usual = Config()
  for speech in list(read_documents(usual))[-usual.data.heldout_documents :]:
    for words in re.finditer(rb"(?<=\. )((?:\w+ ){3})([^.]+\.)", speech.text):
      yield Document(speech.name, words[2], prompt=words[1])
