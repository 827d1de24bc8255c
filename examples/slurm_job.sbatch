#!/usr/bin/env bash
# Trains examples/slurm_job.py, and continues after each preemption. Submit it from the repository's root:
#
#   EVERSHARD_ENDPOINTS=https://es-1:7400,https://es-2:7400 sbatch --nodes 4 examples/slurm_job.sbatch
#   sbatch examples/slurm_job.sbatch    # on one node, with a server of its own
#
# Arguments go to slurm_job.py. See docs/guide/many-ranks.md.
#SBATCH --job-name=evershard-example
#SBATCH --nodes=1
#SBATCH --ntasks-per-node=1
#SBATCH --cpus-per-task=2
#SBATCH --requeue
#SBATCH --open-mode=append
set -euo pipefail

# A requeued job keeps its id, so it finds its run and its server's data again.
name=slurm-$SLURM_JOB_ID
port=$((20000 + SLURM_JOB_ID % 3000 * 4))
server=
echo "start ${SLURM_RESTART_COUNT:-0} of $name on $SLURM_JOB_NODELIST"

# Slurm kills the steps when this script ends, so it must outlive SIGTERM.
trap : TERM

stop_server() {
    if [[ $server ]]; then
        kill "$server" 2>/dev/null || true
        wait "$server" || true
        server=
    fi
}
trap stop_server EXIT

if [[ -z ${EVERSHARD_ENDPOINTS:-} ]]; then
    if ((SLURM_JOB_NUM_NODES > 1)); then
        echo "a job on several nodes needs a running cluster: set EVERSHARD_ENDPOINTS" >&2
        exit 2
    fi
    evershard server --data "${DATA:-$PWD/$name-data}" --bootstrap-shards 2 --bootstrap-replicas 1 \
        --listen "127.0.0.1:$((port + 1))" --http "127.0.0.1:$((port + 2))" 2>>"$name-server.log" &
    server=$!
    EVERSHARD_ENDPOINTS=http://127.0.0.1:$((port + 1))
fi

first_node=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | sed -n 1p)
export TORCH_ELASTIC_WORKER_IDENTICAL=1
status=0
# shellcheck disable=SC2016 # Each node expands its own SLURM_NODEID.
srun --cpus-per-task "$SLURM_CPUS_PER_TASK" --kill-on-bad-exit \
    bash -c 'exec python -m torch.distributed.run --node-rank "$SLURM_NODEID" "$@"' torchrun \
    --nnodes "$SLURM_JOB_NUM_NODES" --nproc-per-node "${RANKS_PER_NODE:-2}" --max-restarts 3 \
    --master-addr "$first_node" --master-port "$port" \
    examples/slurm_job.py --endpoints "$EVERSHARD_ENDPOINTS" --name "$name" "$@" || status=$?

# With a GraceTime, the ranks get SIGTERM early, and Slurm does not requeue a job that ends within that time.
if ((status)) && [[ $(scontrol show job "$SLURM_JOB_ID") =~ PreemptTime=[0-9] ]]; then
    stop_server
    scontrol requeue "$SLURM_JOB_ID" || true
fi
exit "$status"
