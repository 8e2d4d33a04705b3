#!/bin/bash
# An island for each task of the array, on NODES nodes each; task 0 has syncers.
#   sbatch --array=0-4 --nodes=2 --gpus-per-node=8 launch/scripts/slurm.sbatch
#SBATCH --job-name=ddiloco
#SBATCH --ntasks-per-node=1
#SBATCH --requeue
#SBATCH --signal=TERM@60

CONFIG=tpu:dense_2b
EXCHANGE=gs://bucket/run
WORKDIR=$HOME/runs/run # on a disk that all nodes see
FLAGS=(
  "--config=$CONFIG" "--exchange=$EXCHANGE" "--workdir=$WORKDIR"
  --config.learners.count=4
  "--config.learners.devices=($((8 * SLURM_NNODES)),)"
  "--config.learners.processes=($SLURM_NNODES,)"
)

if [ "$SLURM_ARRAY_TASK_ID" = 0 ]; then
  exec srun python -m ddiloco syncer --standby "${FLAGS[@]}"
fi
# Each host runs one process of the island; JAX finds the others.
srun --kill-on-bad-exit=0 python -m ddiloco learner \
  --learner=$((SLURM_ARRAY_TASK_ID - 1)) --process=auto "${FLAGS[@]}"
code=$?
# 1: it died, or a node did. 4: it was told to stop. Both come back.
if [ "$code" = 1 ] || [ "$code" = 4 ] || [ "$code" -gt 128 ]; then
  scontrol requeue "${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID"
fi
exit "$code"
