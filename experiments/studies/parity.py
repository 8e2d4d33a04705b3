"""How far are four decoupled learners behind data-parallel training?

M = 4, K = 1 with grace, P = H = 24, tau = 2 and int4 answers, against one
learner with the same global batch, at equal tokens, each budget with a schedule
of its own. The inner rate is 4e-3, the best of three for decoupled runs; with
2e-3 data-parallel training is 0.4% better at 6 M tokens (inner_rate). The outer
rate of 0.4 is the best of three, too (outer_rate). All of the text is
somebody's, one shard for each learner: sixteen shards would give the lone
learner a sixteenth of it ten times over, which it would learn by heart.

Of several budgets, the claim about the loss is that of the largest.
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
