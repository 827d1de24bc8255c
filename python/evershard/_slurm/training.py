"""Runs the user's command as a step of the job."""

from __future__ import annotations

import os
import secrets
import subprocess
import time
from collections.abc import Mapping, Sequence

from evershard._slurm import end_with_parent, say
from evershard._slurm.job import SlurmJob
from evershard._slurm.stop import Stop
from evershard.errors import Unavailable
from evershard.local import free_ports

_POLL_SECONDS = 0.2
_RETRY_SECONDS = 2.0
#: Each Slurm task runs this script. torchrun reads the PET_ variables as options, and resets the others for its ranks.
_TASK = """export RANK=$SLURM_PROCID LOCAL_RANK=$SLURM_LOCALID WORLD_SIZE=$SLURM_STEP_NUM_TASKS
export PET_NODE_RANK=$RANK PET_NNODES=$WORLD_SIZE PET_MASTER_ADDR=$MASTER_ADDR PET_MASTER_PORT=$MASTER_PORT
exec "$@"
"""
#: With ``--srun``, the step may leave out the job's first node. Rank 0 is on the step's first one.
_FIND_RANK_0 = """if [ "${SLURM_STEP_NODELIST:-$SLURM_JOB_NODELIST}" != "$SLURM_JOB_NODELIST" ]; then
    first=$(scontrol show hostnames "$SLURM_STEP_NODELIST" | head -n 1)
    address=$([ -n "$first" ] && scontrol show node "$first" | sed -n 's/.*NodeAddr=\\([^ ]*\\).*/\\1/p')
    MASTER_ADDR=${address:-${first:-$MASTER_ADDR}}
fi
"""


def train(
    job: SlurmJob, command: Sequence[str], srun_options: Sequence[str], environment: Mapping[str, str], stop: Stop
) -> int:
    """Returns the exit status. Only the job's time limit bounds the wait."""
    name = f"train-{secrets.token_hex(4)}"
    options = ["--kill-on-bad-exit", "--export=ALL"]
    if cpus := os.environ.get("SLURM_CPUS_PER_TASK"):
        # The srun of Slurm 22.05 does not take this over from sbatch.
        options.append(f"--cpus-per-task={cpus}")
    defaults = {
        "MASTER_ADDR": job.address(job.nodes[0]),
        "MASTER_PORT": str(free_ports(1)),
        "TORCH_ELASTIC_WORKER_IDENTICAL": "1",
    }
    script = _TASK if "MASTER_ADDR" in environment else _FIND_RANK_0 + _TASK
    step = subprocess.Popen(
        ["srun", *options, *srun_options, f"--job-name={name}", "sh", "-c", script, "sh", *command],
        stdin=subprocess.DEVNULL,
        env={**defaults, **environment},
        # srun answers a signal for this process group by killing its tasks.
        start_new_session=True,
        preexec_fn=end_with_parent,
    )
    is_signalled = False
    while (status := step.poll()) is None:
        try:
            if not is_signalled and stop.is_due():
                is_signalled = job.terminate_step(name)
                time.sleep(0 if is_signalled else _RETRY_SECONDS)
        except Unavailable as error:
            say(f"{error}. The command continues meanwhile")
            time.sleep(_RETRY_SECONDS)
        time.sleep(_POLL_SECONDS)
    return status if status >= 0 else 128 - status
