"""The Slurm job that this process belongs to. Everything that reads Slurm's output is here."""

from __future__ import annotations

import os
import re
import subprocess
import time
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from evershard._slurm import end_with_parent
from evershard.errors import InvalidArgument, Unavailable

#: A busy or restarting controller gets this long to answer.
_CONTROLLER_SECONDS = 120.0
_RETRY_SECONDS = 2.0
_PROBE_SECONDS = 60.0
#: With these, srun would ask for the job's GPUs and its layout of tasks.
_LAYOUT = ("SLURM_GPU", "SLURM_TRES_", "SLURM_NTASKS", "SLURM_NPROCS", "SLURM_CPU", "SLURM_MEM_PER_GPU", "SRUN_")


class State(NamedTuple):
    is_running: bool
    is_preempted: bool
    has_timed_out: bool
    may_requeue: bool
    run_seconds: int
    #: None without a limit.
    limit_seconds: int | None


def parse_state(text: str) -> State:
    """Reads ``scontrol show job``. The first line and the last ones have text of the user, such as the job's name."""
    rest = text[text.find("\n   JobState=") :]

    def field(name: str) -> str:
        if (found := re.search(rf"\s{name}=(\S+)", rest)) is None:
            raise Unavailable(f"`scontrol show job` has printed no {name}: {text!r}")
        return found[1]

    return State(
        is_running=field("JobState") == "RUNNING",
        is_preempted=re.search(r"\n   Preempt\S+ PreemptTime=\d|\n   PreemptTime=\d", rest) is not None,
        has_timed_out=field("JobState") == "TIMEOUT" or field("Reason") == "TimeLimit",
        may_requeue=field("Requeue") == "1" and field("BatchFlag") != "0",
        run_seconds=_seconds(field("RunTime")) or 0,
        limit_seconds=_seconds(field("TimeLimit")),
    )


def _seconds(text: str) -> int | None:
    """Of ``[DAYS-]HH:MM:SS``. None for a word, such as UNLIMITED."""
    if (found := re.fullmatch(r"(?:(\d{1,9})-)?(\d\d):(\d\d):(\d\d)", text)) is None:
        return None
    return sum(int(number or 0) * unit for number, unit in zip(found.groups(), (86400, 3600, 60, 1)))


def _ask(*command: str, seconds: float = _CONTROLLER_SECONDS) -> str:
    """Repeats the command until it succeeds."""
    deadline = time.monotonic() + seconds
    # A user's defaults, such as SQUEUE_STATES or SCANCEL_BATCH, would change what it selects.
    environment = {key: value for key, value in os.environ.items() if not key.startswith(("SQUEUE_", "SCANCEL_"))}
    environment.pop("SLURM_TIME_FORMAT", None)
    while True:
        try:
            done = subprocess.run(
                command,
                stdin=subprocess.DEVNULL,
                capture_output=True,
                errors="replace",
                env=environment,
                timeout=_CONTROLLER_SECONDS,
                start_new_session=True,
            )
        except subprocess.TimeoutExpired:
            raise Unavailable(f"`{' '.join(command)}` has not ended in {_CONTROLLER_SECONDS:g} s") from None
        if not done.returncode:
            return done.stdout
        if time.monotonic() > deadline:
            raise Unavailable(f"`{' '.join(command)}` has failed: {done.stderr.strip()}")
        time.sleep(_RETRY_SECONDS)


class SlurmJob:
    def __init__(self) -> None:
        if not os.environ.get("SLURM_JOB_ID") or not os.environ.get("SLURM_JOB_NODELIST"):
            raise InvalidArgument("this is no Slurm job: run the command in a batch script, or under salloc")
        if int(os.environ.get("SLURM_STEP_NUM_TASKS", "1")) > 1:
            raise InvalidArgument("srun has started this command several times: leave out srun, which it calls itself")
        #: The index in a job array.
        self.task = os.environ.get("SLURM_ARRAY_TASK_ID")
        #: For one task of an array, ``$SLURM_JOB_ID`` would name all of them.
        self.id = f"{os.environ['SLURM_ARRAY_JOB_ID']}_{self.task}" if self.task else os.environ["SLURM_JOB_ID"]
        self._node_list = os.environ["SLURM_JOB_NODELIST"]
        self.nodes = _ask("scontrol", "show", "hostnames", self._node_list).split()

    def describe(self) -> str:
        return f"start {os.environ.get('SLURM_RESTART_COUNT', '0')} of job {self.id} on {self._node_list}"

    def address(self, node: str) -> str:
        """Unlike its name, other nodes can always resolve this."""
        found = re.search(r"\bNodeAddr=(\S+)", _ask("scontrol", "show", "node", node))
        return found[1] if found else node

    def state(self) -> State:
        return parse_state(_ask("scontrol", "show", "job", self.id))

    def requeue(self) -> None:
        _ask("scontrol", "requeue", self.id, seconds=10 * _RETRY_SECONDS)

    def terminate_step(self, name: str) -> bool:
        """Sends SIGTERM to its tasks, which srun itself would kill. Returns False if there is no such step yet."""
        lines = _ask("squeue", "--noheader", "--steps", f"--jobs={self.id}", "--format=%i %j").splitlines()
        steps = [line.split()[0] for line in lines if line.split()[1:] == [name]]
        for step in steps:
            _ask("scancel", "--signal=TERM", step, seconds=0)
        return bool(steps)

    def start_beside(
        self, nodes: Sequence[str], name: str, command: Sequence[str], environment: Mapping[str, str]
    ) -> subprocess.Popen[bytes]:
        """Starts a step with one task on each node, which takes nothing from other steps. It has two pipes."""
        layout = [f"--nodes={len(nodes)}", f"--ntasks={len(nodes)}", "--ntasks-per-node=1"]
        options = ["--overlap", "--gres=none", "--mpi=none", "--export=ALL", f"--job-name={name}"]
        return subprocess.Popen(
            ["srun", *options, *layout, f"--nodelist={','.join(nodes)}", *command],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            bufsize=0,
            env={key: value for key, value in environment.items() if not key.startswith(_LAYOUT)},
            start_new_session=True,
            preexec_fn=end_with_parent,
        )

    def has_lost_a_node(self) -> bool:
        """Slurm itself notices only after its ``SlurmdTimeout``, which is five minutes by default."""
        own = os.environ.get("SLURMD_NODENAME", self.nodes[0])
        # If no step starts on this node either, the cause is another one, and would recur after a requeue.
        return len(self.nodes) > 1 and not self._answer(self.nodes) and self._answer([own])

    def _answer(self, nodes: Sequence[str]) -> bool:
        with self.start_beside(nodes, "evershard-probe", ["true"], os.environ) as probe:
            try:
                return not probe.wait(_PROBE_SECONDS)
            except subprocess.TimeoutExpired:
                probe.kill()
                return False


def is_running(job: str) -> bool:
    """Whether Slurm says so of another job. It forgets those that have ended."""
    try:
        return _ask("squeue", "--noheader", f"--jobs={job}", "--format=%T", seconds=0).split() == ["RUNNING"]
    except Unavailable:
        return False
