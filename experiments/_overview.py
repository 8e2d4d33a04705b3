"""The findings that open the list of studies, and its headings."""

from collections.abc import Iterable

FINDINGS = """\
1. **Eight learners come close to tuned data-parallel AdamW.** At 1 M
   parameters, they end [less than 1% behind](headline_1m.md), and closer with a
   smaller H. The gap is larger with [a smaller model](ablations.md) or
   [more learners](restarts_tuning.md).
2. **Failures cost much less time than in data-parallel training.** If both
   sides restart, 16 learners with H = 12 reach the same loss in
   [about a sixth of the time](headline_1m.md). Their lead over an elastic job
   is within the noise.
3. **Some of the paper's ablations appear at 0.27 M parameters.** RDA and the
   grace window [help](ablations.md), and four bits are enough. Parity with
   data-parallel training and the collapse at two bits do not appear.
4. **Slow links cost learners far less speed than data-parallel training.** That
   was [measured](geo.md) with H = 96. The learners were 11% and 16% slower than
   without a limit, but both intervals include zero.
5. **A faulty learner rarely spoils the model.**
   [Most drawn faults](drawn_faults.md) cost at most 1%. The worst costs 5.6% in
   a program and 16% in a joined loop. On [healthy runs](ordinary.md), the guard
   costs nothing on average.
"""

_OTHERS = "Which settings matter?"
_QUESTIONS = {
  "What does my own script gain?": "own_script",
  "How close is it to data-parallel training?": "ablations headline_1m",
  "What do unequal speeds and slow links cost?": (
    "geo paper_joining participation"
  ),
  "What does a faulty learner cost?": "drawn_faults ordinary",
  "Can it fine-tune?": "smollm2",
}


def group_by_question(names: Iterable[str]) -> dict[str, list[str]]:
  """Sorts studies under headings. Those that none lists come last."""
  groups: dict[str, list[str]] = {x: [] for x in (*_QUESTIONS, _OTHERS)}
  for name in names:
    found = (x for x, own in _QUESTIONS.items() if name in own.split())
    groups[next(found, _OTHERS)].append(name)
  return groups
