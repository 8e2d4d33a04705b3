"""The findings that open the list of studies, and its headings."""

from collections.abc import Iterable

FINDINGS = """\
Losses are held-out losses, and ± is a 95% interval over seeds. Learners have
[the adaptive step](../../docs/how-to/settings.md#the-outer-step), and merge
every H = 24 steps after [a warm-up](../../docs/protocol.md#the-warm-up), unless
a page says otherwise. A page lists the runs that were measured with other
settings than its command gives them.

1. **Eight learners come close to tuned data-parallel AdamW.** At 1 M
   parameters and equal tokens, they end [0.3% ± 0.8 behind](headline_1m.md),
   although only they have failures. Those learners are elastic: they continue
   without a failed slice, which only simulated learners can. The gap is larger
   in [a short run](ablations.md) or with [more learners](restarts_tuning.md).
   The learners at 1 M parameters had the step of `recipe=rda`.
2. **Failures cost much less time than in data-parallel training.** If both
   sides restart, 16 learners with H = 12 reach the same loss in
   [82% ± 3 less time](headline_1m.md). Their goodput is 68% against 12%.
   Restarts take 120 s, which a large model on a slow link exceeds.
3. **The lead over an elastic job, which needs no restart, is not established.**
   Those learners take [13% ± 15 less time](headline_1m.md). The eight
   elastic learners take 27% ± 10 less, and 31% ± 4 less with H = 12.
   [Muon](ablations.md) lowers a smaller data-parallel model's loss by 2%. The
   same gain at 1 M parameters would outweigh that lead.
4. **Your own script usually gains from more learners.** On a transformer, eight
   learners equal [7.4 data-parallel machines](ablations.md#machines), and
   [unlike data](unlike.md) costs four learners nothing. None of
   [33 drawn scripts](own_script.md) with like data ends over 0.2% worse than
   alone. Of 42 with unlike data, eight end over 2% worse, by up to 19%.
5. **Some of the paper's ablations appear at 0.27 M parameters.** RDA and the
   grace window [help](ablations.md), and four bits are enough. Parity with
   data-parallel training and the collapse at two bits do not appear.
6. **Slow links cost learners far less speed than data-parallel training.** That
   was [measured](geo.md) with H = 96. The learners were 11% and 16% slower than
   without a limit, but both intervals include zero.
7. **Latency costs loss.** If a store request takes as long as one step, eight
   learners with the adaptive step end a run of 400 steps
   [5.1% behind](ablations.md) data-parallel training, instead of 0.7%.
8. **The guard leaves healthy training alone, but a faulty loop can spoil it.**
   On [60 healthy runs](ordinary.md), the guard costs nothing on average, and at
   most 2.6%. In [nine drawn runs](drawn_faults.md), huge or non-finite values
   and a diverging program cost at most 1.1%. Other faults cost up to 15% in
   programs and 51% in loops, or 6% with the strict keys.
9. **It can fine-tune.** Two live learners reach
   [97% of AdamW's gain](smollm2.md) on SmolLM2-135M, with a standard error of
   2 points. That is one seed, on 37,000 tokens, with `merge.rule=rda`. With
   LoRA and all defaults, they end [0.3% below](own_script.md) AdamW.
10. **A learner sends a quarter of torchft's bytes, but costs its host more.**
    In [one run with stand-in steps](../perf/README.md#peer_hosts), the host
    with the active syncer sends about 1.5 times as many as torchft. A host
    uses 1 to 5.6 times the CPU time, 3 to 7.5 times as much to start, and
    more memory. The pause between steps is 0.35 times torchft's for
    SmolLM2-135M, and 0.38 times for its adapters. No GPU was measured.
11. **A run of 12 B parameters has only been rehearsed, scaled down.** With a
    stand-in for the model and [links of 2 Gbit/s](../flagship/README.md), all
    tokens are merged, and a killed learner is back after 5 minutes. That shows
    nothing about loss.
"""

_OTHERS = "Which settings matter?"
_QUESTIONS = {
  "What does my own script gain?": "own_script",
  "How close is it to data-parallel training?": "ablations headline_1m",
  "What if the learners read unlike data?": "unlike",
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
  return {question: own for question, own in groups.items() if own}
