"""How far are four decoupled learners behind data-parallel training?

The learners have M = 4, K = 1 with a grace window, P = H = 24, tau = 2 and int4
updates. The baseline is one learner with the same global batch and equal
tokens. Each token budget has its own learning rate schedule. These are not the
default settings: outer momentum is 0.5, and new parameters are sent in f32.

The inner learning rate is 4e-3, the best of three for decoupled runs.
Data-parallel training is 0.4% better with 2e-3 at 6 M tokens
([inner_rate](inner_rate.md)). The outer learning rate of 0.4 is also the best
of three ([outer_rate](outer_rate.md)). There is one data shard per learner, so
both methods read all of the text. With 16 shards, the baseline would read a
sixteenth of it ten times and memorise it.

If there are several budgets, the claim about the loss refers to the largest.
"""

from ..study import Claim, Study, loss_over

STUDY = Study(
  paper="Table 14, Figure 7a",
  grid={"variant": ("data_parallel", "int4_up")},
  baseline={"variant": "data_parallel"},
  claims=[
    loss_over("variant", "int4_up", "data_parallel", below=4),
    Claim(
      "share of tokens merged",
      {"variant": "int4_up"},
      what="merged",
      above=0.9,
    ),
  ],
  tokens=(1_500_000,),
)
