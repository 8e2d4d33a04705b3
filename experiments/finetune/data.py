"""Prompts and replies, of the speeches that no other run trains on."""

import re
from collections.abc import Iterator

from ddiloco.config import Config
from ddiloco.lm.documents import Document, read_documents


def replies(config: Config) -> Iterator[Document]:
  """Sentences whose first three words are the prompt."""
  usual = Config()
  for speech in list(read_documents(usual))[-usual.data.heldout_documents :]:
    for words in re.finditer(rb"(?<=\. )((?:\w+ ){3})([^.]+\.)", speech.text):
      yield Document(speech.name, words[2], prompt=words[1])
