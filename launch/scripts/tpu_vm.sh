#!/bin/bash
# Creates a slice for an island, and starts its learner on every host.
#   launch/scripts/tpu_vm.sh 0 v5p-128 us-east5-a v2-alpha-tpuv5
set -euo pipefail
learner=$1 type=$2 zone=$3 runtime=$4

CONFIG=tpu:dense_2b
EXCHANGE=gs://bucket/run
CHECKPOINTS=gs://bucket/checkpoints
SOURCE=https://example.com/ddiloco.git
name=ddiloco-$learner

gcloud compute tpus queued-resources create "$name" --node-id="$name" \
  --zone="$zone" --accelerator-type="$type" --runtime-version="$runtime" --spot
until gcloud compute tpus queued-resources describe "$name" --zone="$zone" \
  --format='value(state.state)' | grep -q ACTIVE; do
  sleep 30
done
# Restarted as long as it dies (1) or is stopped (4); all else is final.
gcloud compute tpus tpu-vm ssh "$name" --zone="$zone" --worker=all --command="
  pip install 'ddiloco[tpu,gcs] @ git+$SOURCE'
  while true; do
    python -m ddiloco learner --config=$CONFIG --exchange=$EXCHANGE \
      --config.live.checkpoints=$CHECKPOINTS --workdir=\$HOME/run \
      --learner=$learner --process=auto
    code=\$?
    [ \$code = 1 ] || [ \$code = 4 ] || [ \$code -gt 128 ] || exit \$code
  done"
