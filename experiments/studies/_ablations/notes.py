"""Explains those runs of the ablations whose names do not say everything."""

import re
import textwrap
from collections.abc import Iterable

# For a pattern in a run's name, what a reader must know about that run.
_NOTES = {
  "failures": (
    "Failures follow the paper's elastic model for 1.2 M chips. Live learners "
    "restart instead."
  ),
  "^4 to 8": (
    '"4 to 8 learners" has twice the learners for the middle half of its '
    "tokens."
  ),
  "^K = ": (
    "In the runs that name a quorum K, four learners are 18% slower, and all "
    'speeds vary by 10%. "K = 1" closes a round at its first update.'
  ),
  "fine-tuned": (
    "Fine-tuning is the same short data-parallel run for both models, on "
    "sentences to complete. Those rows of the tables describe that run."
  ),
  r"^\d bit": (
    "The runs with 1 to 4 bits compress only the updates, without error "
    "feedback. Unlike those of Table 10, they have no failures."
  ),
  "top-?k": "Top-k keeps one parameter in 32, and has error feedback.",
  "^defaults": (
    '"defaults" has the adaptive outer step, the warm-up of H, kept local '
    "steps and `asym2` in both directions."
  ),
  r"^defaults, (f32|int|sign|topk)": (
    "A codec's name replaces `asym2`. Top-k has int4 for the outer steps."
  ),
  "slow link": ('"slow link" has H = 96, and `sign1` for the updates.'),
  "requests of": "A request to the store takes as long as the named steps.",
  "Muon": (
    "Muon is the inner optimizer, with the rate and the momentum that suit "
    "the data-parallel run."
  ),
  "of 8 machines": (
    '"DP, 4 of 8 machines" takes the same steps with half of the batch.'
  ),
  "short": "Short runs take at most 400 steps, with the same rates.",
  "long": (
    "Long runs have three times the tokens, where Table 12 has 10 and 50 times."
  ),
}


def explain(names: Iterable[str]) -> str:
  """Returns a Markdown list with the notes on these runs."""
  shown = set(names)
  return "\n".join(
    textwrap.fill(note, 80, initial_indent="- ", subsequent_indent="  ")
    for pattern, note in _NOTES.items()
    if any(re.search(pattern, name) for name in shown)
  )
