# Syncers and islands side by side: sky jobs launch launch/scripts/skypilot.yaml
name: ddiloco
execution: parallel
---
name: syncer
resources: {cpus: 32+}
envs:
  CONFIG: tpu:dense_2b
  EXCHANGE: gs://bucket/run
  SOURCE: https://example.com/ddiloco.git
workdir: .
setup: pip install "ddiloco @ git+$SOURCE"
run: python -m ddiloco syncer --config=$CONFIG --exchange=$EXCHANGE --workdir=run
---
name: learner-0
resources: {accelerators: H100:8, use_spot: true}
envs:
  CONFIG: tpu:dense_2b
  EXCHANGE: gs://bucket/run
  SOURCE: https://example.com/ddiloco.git
workdir: .
setup: pip install "ddiloco[cuda] @ git+$SOURCE"
run: |
  python -m ddiloco learner --config=$CONFIG --exchange=$EXCHANGE \
    --workdir=run --learner=0 --config.learners.devices='(8,)'
