"""Runs the user's command: as one step of the job, or with spares as a step on each node."""

from __future__ import annotations

import os
import secrets
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from evershard._tools.slurm import end_with_parent, kill_srun, say
from evershard._tools.slurm.job import SlurmJob
from evershard._tools.slurm.stop import Stop
from evershard.errors import InvalidArgument, Unavailable
from evershard.local import free_ports

_POLL_SECONDS = 0.2
_RETRY_SECONDS = 2.0
#: How long the other nodes' steps may take once the outcome is known. That of a silent node never ends.
_SUCCESS_SECONDS, _FAILURE_SECONDS = 10.0, 45.0
#: Without a further spare, and without servers, a node waits this long before the job is requeued.
_JOIN_SECONDS, _OUTAGE_SECONDS = 300, 120
#: Each Slurm task runs this script. torchrun reads the PET_ variables as options, and resets the others for its ranks.
_TASK = """export RANK=$SLURM_PROCID LOCAL_RANK=$SLURM_LOCALID WORLD_SIZE=$SLURM_STEP_NUM_TASKS
export PET_NODE_RANK=$RANK PET_NNODES=$WORLD_SIZE PET_MASTER_ADDR=$MASTER_ADDR PET_MASTER_PORT=$MASTER_PORT
"""
#: With ``--srun``, the step may leave out the job's first node. Rank 0 is on the step's first one.
_FIND_RANK_0 = """if [ "${SLURM_STEP_NODELIST:-$SLURM_JOB_NODELIST}" != "$SLURM_JOB_NODELIST" ]; then
    first=$(scontrol show hostnames "$SLURM_STEP_NODELIST" | head -n 1)
    address=$([ -n "$first" ] && scontrol show node "$first" | sed -n 's/.*NodeAddr=\\([^ ]*\\).*/\\1/p')
    MASTER_ADDR=${address:-${first:-$MASTER_ADDR}}
fi
"""
#: Ends the task when a later start has removed this one's claim. The batch script may be unable to reach the node.
_END_WHEN_SUPERSEDED = """( (
    while sleep 2 && kill -0 $$; do
        if [ ! -e "$_EST_CLAIM" ] && ls "${_EST_CLAIM%/*}"/start-*/start.json && [ ! -e "$_EST_CLAIM" ]; then
            kill -TERM $$ && sleep 10 && kill -KILL $$
        fi
    done
) < /dev/null > /dev/null 2>&1 & )
"""
_EXECUTE = 'exec "$@"\n'
#: For a rank under the added torchrun. If it is a script that calls torchrun itself, that gets its usual options.
_RANK = """export PET_NODE_RANK=$RANK PET_NNODES=$WORLD_SIZE PET_MASTER_ADDR=$MASTER_ADDR PET_MASTER_PORT=$_EST_PORT
"""
#: The step has the GPUs of all its ranks. This leaves each rank its share, as srun does for a task.
_BIND_GPUS = """for name in CUDA_VISIBLE_DEVICES ROCR_VISIBLE_DEVICES ZE_AFFINITY_MASK; do
    all=$(printenv $name) && [ -n "$all" ] || continue
    count=$(echo "$all" | tr , '\\n' | wc -l)
    first=$((LOCAL_RANK * count / LOCAL_WORLD_SIZE + 1))
    last=$((((LOCAL_RANK + 1) * count - 1) / LOCAL_WORLD_SIZE + 1))
    export "$name=$(echo "$all" | cut -d , -f "$first-$last")"
    break
done
"""
#: With these, the step of one node would ask for what the whole job has, or for what one task has.
_REQUESTS = {"SLURM_GPUS", "SLURM_NTASKS", "SLURM_NPROCS", "SLURM_NTASKS_PER_NODE", "SLURM_NTASKS_PER_GPU"}
_REQUESTS |= {"SLURM_GPUS_PER_TASK", "SLURM_GPU_BIND", "SLURM_TRES_PER_TASK", "SLURM_TRES_BIND"}


class Command(NamedTuple):
    words: Sequence[str]
    srun_options: Sequence[str]
    spares: int

    def check(self, job: SlurmJob) -> None:
        if self.spares >= len(job.nodes):
            raise InvalidArgument(
                f"--spares {self.spares} leaves none of the job's {len(job.nodes)} nodes to train: spares count among "
                "sbatch's --nodes"
            )
        if self.spares and job.tasks_per_node is None:
            raise InvalidArgument("--spares needs as many tasks on each node: use sbatch --ntasks-per-node")
        if self.spares and len(job.gpus_per_node()) > 1:
            raise InvalidArgument("--spares needs as many GPUs on each node: use sbatch --gpus-per-node")
        if self.spares and self.is_torchrun and job.tasks_per_node != 1:
            raise InvalidArgument("--spares needs one torchrun on each node: use sbatch --ntasks-per-node=1")

    @property
    def is_torchrun(self) -> bool:
        program = os.path.basename(self.words[0])
        return program == "torchrun" or list(self.words[1:3]) == ["-m", "torch.distributed.run"]


def train(
    job: SlurmJob,
    command: Command,
    environment: Mapping[str, str],
    stop: Stop,
    claim: Path | None = None,
    attend: Callable[[], None] = lambda: None,
) -> int:
    """Returns the exit status. Only the job's time limit bounds the wait, during which it calls `attend` often."""
    name = f"train-{secrets.token_hex(4)}"
    # A site's WaitTime would kill a rank 0 that works on alone, and its OOMKillStep the parents of restart_here().
    options = ["--kill-on-bad-exit", "--export=ALL", "--wait=0"]
    variables = {"TORCH_ELASTIC_WORKER_IDENTICAL": "1", **environment, "SLURM_OOM_KILL_STEP": "0"}
    script = _EXECUTE
    if claim is not None:
        variables["_EST_CLAIM"] = str(claim)
        script = _END_WHEN_SUPERSEDED + script
    cpus = int(os.environ.get("SLURM_CPUS_PER_TASK") or 0)
    if command.spares:
        words, variables = _under_rendezvous(job, command, variables)
        gpus = [f"--gpus-per-node={count}" for count in job.gpus_per_node() if count]
        gpus += ["--gpu-bind=none"] if job.binds_gpus(command.srun_options) else []
        layouts = [["--nodes=1", "--ntasks=1", *gpus, f"--nodelist={node}"] for node in job.nodes]
        tasks = job.tasks_per_node or 1
        cpus = (cpus or int(tasks > 1)) * tasks
    else:
        words = list(command.words)
        script = _FIND_RANK_0 * ("MASTER_ADDR" not in environment) + _TASK + script
        variables = {"MASTER_ADDR": job.address(job.nodes[0]), "MASTER_PORT": str(free_ports(1)), **variables}
        layouts = [[]]
    if cpus:
        # The srun of Slurm 22.05 does not take this over from sbatch.
        options.append(f"--cpus-per-task={cpus}")
    steps = [
        subprocess.Popen(
            ["srun", *options, *command.srun_options, *layout, f"--job-name={name}", "sh", "-c", script, "sh", *words],
            stdin=subprocess.DEVNULL,
            env=variables,
            # srun answers a signal for this process group by killing its tasks.
            start_new_session=True,
            preexec_fn=end_with_parent,
        )
        for layout in layouts
    ]
    try:
        nodes = [[one] for one in job.nodes] if command.spares else [job.nodes]
        return _await(job, name, dict(zip(steps, nodes)), command.spares, stop, attend)
    finally:
        for step in steps:
            kill_srun(step)


def _under_rendezvous(job: SlurmJob, command: Command, given: Mapping[str, str]) -> tuple[list[str], dict[str, str]]:
    """The command and the variables of each node's step. The user's own variables and flags win."""
    launch = f"{job.start.cluster}-{job.id}".replace(",", "-").replace(";", "-")
    options = {
        "rdzv-backend": "evershard",
        "rdzv-id": f"slurm-{launch}",
        "rdzv-conf": f"launch={launch},join_timeout={_JOIN_SECONDS},timeout={_OUTAGE_SECONDS}",
        "nnodes": str(len(job.nodes) - command.spares),
        "max-restarts": "3",
    }
    variables = {key: value for key, value in given.items() if key not in _REQUESTS}
    if command.is_torchrun:
        defaults = {f"PET_{name.upper().replace('-', '_')}": value for name, value in options.items()}
        return list(command.words), {**defaults, **variables}
    flags = [f"--{name}={value}" for name, value in options.items()]
    torchrun = [sys.executable, "-m", "torch.distributed.run", *flags, f"--nproc-per-node={job.tasks_per_node}"]
    script = _RANK + _BIND_GPUS * job.binds_gpus(command.srun_options) + _EXECUTE
    # In an argument, the port would make each start another command.
    variables["_EST_PORT"] = str(free_ports(1))
    return [*torchrun, "--no-python", "sh", "-c", script, "sh", *command.words], variables


def _await(
    job: SlurmJob,
    name: str,
    steps: Mapping[subprocess.Popen[bytes], Sequence[str]],
    spares: int,
    stop: Stop,
    attend: Callable[[], None],
) -> int:
    """Under the rendezvous, a step succeeds only when all ranks have, and the others make up for `spares` failures."""
    is_signalled = False
    deadline = None
    running = dict(steps)
    ended: list[int] = []
    while True:
        for step in [one for one in running if one.poll() is not None]:
            ended.append(_status_of(job, step.returncode, running.pop(step)))
        has_failed = len(ended) > spares and 0 not in ended
        if deadline is None and (0 in ended or has_failed):
            deadline = time.monotonic() + (_FAILURE_SECONDS if has_failed else _SUCCESS_SECONDS)
        if not running or (deadline is not None and time.monotonic() > deadline):
            return 0 if 0 in ended else max(ended)
        attend()
        try:
            if not is_signalled and (stop.is_due() or (has_failed and not stop.is_stopping)):
                is_signalled = job.terminate_step(name)
                time.sleep(0 if is_signalled else _RETRY_SECONDS)
        except Unavailable as error:
            say(f"{error}. The command continues meanwhile")
            time.sleep(_RETRY_SECONDS)
        time.sleep(_POLL_SECONDS)


def _status_of(job: SlurmJob, code: int, nodes: Sequence[str]) -> int:
    """srun also exits with 0 if its tasks were lost with their node."""
    if code:
        return code if code > 0 else 128 - code
    try:
        return int(len(job.nodes) > 1 and not job.has_kept(nodes))
    except Unavailable:
        return 0
