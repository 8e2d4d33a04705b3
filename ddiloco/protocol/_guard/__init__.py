"""The guard: which updates are limited or refused, and who is dismissed.

The syncer calls `admission`. `limits` gives each update its verdict, from its
size (`scales`) and the harm that its learner has measured. `conduct` and
`losses` keep the learners' records, and `findings` puts them into words.

The history is one size for each fragment, not one for each learner. It then
fits into every commit, and a learner that joins is judged from its first
update.

Each rule about sizes was removed in turn, on one to three development cases.
The table has the largest change, as the held-out loss over that of the baseline
of the studies `ordinary` and `drawn_faults`.

  rule                          case                          with   without
  the ceiling                   one learner's data changes    +0.6%  +30%
  it counts thrice at first     the same                      +0.6%  +27%
  it counts once later          slight noise; built-in model  -0.6%  +2.9%
  it follows the rate           the same                      -0.6%  +19%
  the weight follows the scale  steps six times too large     +1.7%  +2.0%

Three rules changed nothing in such cases, and remain for others that the two
studies do not draw. The round's median lets all learners change their scale at
once. The limit for a block's norm catches one wrong value. A margin that
follows the loss's fall so far protects a quiet loss near zero.

Within its layer, it may import `_sorted`, `_verdict`, `messages`, `rules` and
`syncer_types`.
"""
