#!/usr/bin/env bash
# Trains examples/slurm_job.py through preemptions, lost nodes and its time limit. Submit it from the repository's root:
#
#   sbatch --nodes 3 examples/slurm_job.sbatch --name trial    # with servers of its own, in ./trial-data or $DATA
#   EVERSHARD_ENDPOINTS=https://es-1:7400,https://es-2:7400 sbatch --nodes 4 examples/slurm_job.sbatch
#
# Arguments go to slurm_job.py. Your own batch script needs only the #SBATCH lines and the last command: see
# docs/guide/slurm.md.
#SBATCH --job-name=evershard-example
#SBATCH --nodes=1
#SBATCH --ntasks-per-node=1
#SBATCH --cpus-per-task=2
#SBATCH --requeue
#SBATCH --open-mode=append
set -euo pipefail

# The name identifies the run and its data. A requeued job keeps its id, and so does each task of an array.
name=slurm-$SLURM_JOB_ID
data=$name-data
previous=
for word in "$@"; do
    if [[ $previous == --name || $word == --name=* ]]; then
        name=${word#--name=}
        data=$name-data${SLURM_ARRAY_TASK_ID:+-$SLURM_ARRAY_TASK_ID}
    fi
    previous=$word
done

if [[ ${EVERSHARD_ENDPOINTS:-} ]]; then
    cluster=(--endpoints "$EVERSHARD_ENDPOINTS")
else
    cluster=(--dir "${DATA:-$data}")
    set -- --checkpoints "${DATA:-$data}/run-checkpoints" "$@"
fi

exec python -m evershard.slurm "${cluster[@]}" -- \
    python -m torch.distributed.run --nproc-per-node "${RANKS_PER_NODE:-2}" --max-restarts 3 \
    examples/slurm_job.py --name "$name" "$@"
