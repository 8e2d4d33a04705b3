# A whole run: a syncer, an evaluator and two learners. In a checkout:
#
#   sky jobs launch launch/scripts/skypilot.yaml --env EXCHANGE=gs://bucket/run
#
# For more learners, copy the last job and raise LEARNERS in skypilot.sh.
name: ddiloco
execution: parallel
inter_connection: false  # The jobs meet only in the bucket, so any region will do.
---
name: syncer
resources:
  cpus: 8+
  memory: 32+
  job_recovery:
    max_restarts_on_errors: 5
    recover_on_exit_codes: [4]
envs:
  CONFIG: tpu:first_run
  EXCHANGE: null
workdir: .
setup: bash launch/scripts/skypilot.sh setup gcs
run: exec bash launch/scripts/skypilot.sh syncer --standby
---
name: evaluator
resources:
  cpus: 8+
  memory: 32+
  job_recovery:
    max_restarts_on_errors: 5
    recover_on_exit_codes: [4]
envs:
  CONFIG: tpu:first_run
  EXCHANGE: null
workdir: .
setup: bash launch/scripts/skypilot.sh setup gcs
run: exec bash launch/scripts/skypilot.sh evaluate --follow
---
name: learner-0
resources:
  accelerators: H100:8
  use_spot: true
  job_recovery:
    max_restarts_on_errors: 5
    recover_on_exit_codes: [4]
envs:
  CONFIG: tpu:first_run
  EXCHANGE: null
workdir: .
setup: bash launch/scripts/skypilot.sh setup gcs,cuda
run: exec bash launch/scripts/skypilot.sh learner --learner=0
---
name: learner-1
resources:
  accelerators: H100:8
  use_spot: true
  job_recovery:
    max_restarts_on_errors: 5
    recover_on_exit_codes: [4]
envs:
  CONFIG: tpu:first_run
  EXCHANGE: null
workdir: .
setup: bash launch/scripts/skypilot.sh setup gcs,cuda
run: exec bash launch/scripts/skypilot.sh learner --learner=1
