"""Finds the faults that release 0.5.0 has left in stored tokens.

Runs and prepared corpora keep their tokens, so they can only be told. The text
may be gone by then, so each fault is found in the tokens or in their manifest.
"""

import re

from ddiloco.config import DataConfig
from ddiloco.lm._hf import chat
from ddiloco.lm._hf.special_tokens import get_stated
from ddiloco.lm._tokens.token_store import TokenStore
from ddiloco.lm.tokenizer import Tokenizer

_SAMPLED_TOKENS = 1 << 16
_CACHE_FILE = re.compile(r"(^|/)cache-[^/]*\.arrow$")
_PADDED_TOOLS = re.compile(
  rb'"(?!default")\w+": ?null|"(?:properties|parameters)": ?"\{'
)
_REASONED: chat.Turns = [
  {"role": "user", "content": "Question"},
  {"role": "assistant", "content": "<think>\nSteps\n</think>\n\nAnswer"},
]


def list_faults(
  store: TokenStore, tokenizer: Tokenizer, data: DataConfig
) -> list[str]:
  """Returns a clause for each fault of tokens that an older reader has made."""
  faults = []
  if store.has_chats:
    if _masks_replies(store, tokenizer):
      faults.append("an answer that follows <think> is not trained on")
    if _PADDED_TOOLS.search(tokenizer.decode(store.train[:_SAMPLED_TOKENS])):
      faults.append("tools may have null or quoted parameters from Arrow")
  elif len(data.fields) > 1 and _adds_space(tokenizer):
    faults.append("a space stands before each reply")
  if any(map(_CACHE_FILE.search, store.sources())):
    faults.append("cache files of `datasets` are read as data")
  return faults


def _masks_replies(store: TokenStore, tokenizer: Tokenizer) -> bool:
  if "</think>" not in (text := store.template()):
    return False
  counts = []
  for misses_cut_replies in (True, False):
    with chat.Encoder(
      tokenizer.definition,
      chat.Template.from_json(text),
      misses_cut_replies=misses_cut_replies,
    ) as encoder:
      try:
        counts.append(encoder.encode([_REASONED])[0].trained.sum())
      except chat.ChatError:
        return False
  return bool(counts[0] < counts[1])


def _adds_space(tokenizer: Tokenizer) -> bool:
  if get_stated(tokenizer):
    return False
  return b" " in tokenizer.decode(tokenizer.encode([b"a", b"b"])).strip()
