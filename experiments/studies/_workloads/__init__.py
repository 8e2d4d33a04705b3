r"""Training that is unlike the quickstart, for trying defaults on.

`draws` chooses a workload from a seed, `tasks` has its models and data, and
`program` trains it, unless it is one of `solvers`. To simulate the workload of
seed 7:

  ddiloco simulate --config=experiments/studies/_workloads/config.py:7 \
    --workdir=runs/7

Those workloads are healthy. `faults` draws one with a faulty learner, and
`faulty_program` trains that.
"""
