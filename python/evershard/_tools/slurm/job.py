"""The Slurm job that this process belongs to. Everything that reads Slurm's output is here."""

from __future__ import annotations

import contextlib
import os
import re
import subprocess
import time
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from evershard._tools.slurm import end_with_parent
from evershard.errors import InvalidArgument, Unavailable

#: A busy or restarting controller gets this long to answer.
_CONTROLLER_SECONDS = 120.0
_RETRY_SECONDS = 2.0
_PROBE_SECONDS = 60.0
_UNKNOWN_JOB = "Invalid job id"
#: Before this version, a step with ``--overlap`` keeps the memory from the others.
_OLDEST_SLURM = (22, 5)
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
    #: How often the job has been requeued.
    restarts: int = 0
    batch_host: str | None = None


class Start(NamedTuple):
    cluster: str
    job: str
    restarts: int

    def is_outdated(self) -> bool:
        """Whether Slurm has requeued the job since."""
        return parse_state(_ask("scontrol", "show", "job", self.job)).restarts > self.restarts


def parse_state(text: str) -> State:
    """Reads ``scontrol show job``. The first line and the last ones have text of the user, such as the job's name."""
    rest = text[text.find("\n   JobState=") :]

    def field(name: str) -> str:
        if (found := re.search(rf"\s{name}=(\S+)", rest)) is None:
            raise Unavailable(f"`scontrol show job` has printed no {name}: {text!r}")
        return found[1]

    restarts = re.search(r"\sRestarts=(\d{1,9})", rest)
    batch_host = re.search(r"\n   BatchHost=(\S+)", rest)
    return State(
        is_running=field("JobState") == "RUNNING",
        is_preempted=re.search(r"\n   Preempt\S+ PreemptTime=\d|\n   PreemptTime=\d", rest) is not None,
        has_timed_out=field("JobState") == "TIMEOUT" or field("Reason") == "TimeLimit",
        may_requeue=field("Requeue") == "1" and field("BatchFlag") != "0",
        run_seconds=_seconds(field("RunTime")) or 0,
        limit_seconds=_seconds(field("TimeLimit")),
        restarts=int(restarts[1]) if restarts else 0,
        batch_host=batch_host[1] if batch_host else None,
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
        if time.monotonic() > deadline or _UNKNOWN_JOB in done.stderr:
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
        restarts = int(os.environ.get("SLURM_RESTART_COUNT") or 0)
        self.start = Start(os.environ.get("SLURM_CLUSTER_NAME", ""), self.id, restarts)

    @property
    def tasks_per_node(self) -> int | None:
        """None if the nodes differ."""
        if "SLURM_NTASKS" not in os.environ and "SLURM_NTASKS_PER_NODE" not in os.environ:
            # srun's default. The other variable may count the cores then.
            return 1
        counts = set(re.findall(r"(?:^|,)(\d+)", os.environ.get("SLURM_TASKS_PER_NODE", "1")))
        return int(counts.pop()) if len(counts) == 1 else None

    def gpus_per_node(self) -> set[int]:
        """The counts that occur. Empty if the job's request also fits the step of a single node."""
        if per_task := _gpus_per_task():
            return {per_task * (self.tasks_per_node or 1)}
        if "SLURM_GPUS" not in os.environ and "SLURM_NTASKS_PER_GPU" not in os.environ:
            return set()
        nodes = re.findall(r"\n +Nodes=\S+ CPU_IDs=.* GRES=(.*)", _ask("scontrol", "--details", "show", "job", self.id))
        return {sum(map(int, re.findall(r"\bgpu:(?:[^:,(]+:)?(\d+)\(", one))) for one in nodes}

    def binds_gpus(self, srun_options: Sequence[str]) -> bool:
        """Whether srun would show each task only its own GPUs."""
        given = re.findall(r"--gpu-bind[= ](\S+)", " ".join(srun_options))
        binding = given[-1] if given else os.environ.get("SLURM_GPU_BIND") or os.environ.get("SLURM_TRES_BIND")
        return "none" not in binding if binding else bool(_gpus_per_task()) or "SLURM_NTASKS_PER_GPU" in os.environ

    def describe(self) -> str:
        return f"start {self.start.restarts} of job {self.id} on {self._node_list}"

    def name_limits(self) -> list[str]:
        limits = []
        if os.environ.get("SLURM_HET_SIZE", "1") != "1":
            limits.append(
                "the servers and the command run only in the first component of this heterogeneous job: to give the "
                "command others, pass --srun=--het-group=LIST and set MASTER_ADDR"
            )
        found = re.search(r"(\d+)\.(\d+)", _ask("scontrol", "--version"))
        if found and (int(found[1]), int(found[2])) < _OLDEST_SLURM:
            limits.append(
                f"Slurm {found[0]} may not start the command while the servers have the nodes' memory: use 22.05 or "
                "later, or --endpoints"
            )
        return limits

    def address(self, node: str) -> str:
        """Unlike its name, other nodes can always resolve this."""
        found = re.search(r"\bNodeAddr=(\S+)", _ask("scontrol", "show", "node", node))
        return found[1] if found else node

    def state(self) -> State:
        return parse_state(_ask("scontrol", "show", "job", self.id))

    def has_kept(self, nodes: Sequence[str]) -> bool:
        """Under ``--no-kill``, Slurm takes a node that is down out of the job."""
        found = re.search(r"\n   NodeList=(\S+)", _ask("scontrol", "show", "job", self.id))
        if found is None or found[1] in (self._node_list, "(null)"):
            return True
        return set(nodes) <= set(_ask("scontrol", "show", "hostnames", found[1]).split())

    def requeue(self, retry_seconds: float = 10 * _RETRY_SECONDS) -> None:
        _ask("scontrol", "requeue", self.id, seconds=retry_seconds)

    def cancel(self) -> None:
        _ask("scancel", self.id, seconds=10 * _RETRY_SECONDS)

    def terminate_step(self, name: str) -> bool:
        """Sends SIGTERM to its tasks, which srun itself would kill. Returns False if there is no such step yet."""
        lines = _ask("squeue", "--noheader", "--steps", f"--jobs={self.id}", "--format=%i %j").splitlines()
        steps = [line.split()[0] for line in lines if line.split()[1:] == [name]]
        if len(steps) == 1:
            _ask("scancel", "--signal=TERM", *steps, seconds=0)
        elif steps:
            # One of them may just have ended, and the others must not get a second signal.
            with contextlib.suppress(Unavailable):
                _ask("scancel", "--signal=TERM", *steps, seconds=0)
        return bool(steps)

    def start_beside(
        self, nodes: Sequence[str], name: str, command: Sequence[str], environment: Mapping[str, str]
    ) -> subprocess.Popen[bytes]:
        """Starts a step with one task on each node, which takes nothing from other steps. It has two pipes."""
        layout = [f"--nodes={len(nodes)}", f"--ntasks={len(nodes)}", "--ntasks-per-node=1"]
        options = ["--overlap", "--gres=none", "--mpi=none", "--cpu-bind=none", "--quiet", "--export=ALL"]
        return subprocess.Popen(
            ["srun", *options, *layout, f"--nodelist={','.join(nodes)}", f"--job-name={name}", *command],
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
        return len(self.nodes) > 1 and not self.answers(self.nodes) and self.answers([own])

    def answers(self, nodes: Sequence[str], seconds: float = _PROBE_SECONDS) -> bool:
        with self.start_beside(nodes, "evershard-probe", ["true"], os.environ) as probe:
            try:
                return not probe.wait(seconds)
            except subprocess.TimeoutExpired:
                probe.kill()
                return False


def _gpus_per_task() -> int:
    """The request may name types, as in ``a100:2,v100:1``."""
    requests = os.environ.get("SLURM_GPUS_PER_TASK", "").split(",")
    if not any(requests):
        requests = [one for one in os.environ.get("SLURM_TRES_PER_TASK", "").split(",") if "gpu" in one]
    return sum(int(found[1]) for one in requests if (found := re.search(r"(?:^|[:=])(\d+)$", one)))


def state_of(job: str) -> str:
    """That of another job, such as RUNNING. Empty once Slurm has forgotten it."""
    try:
        return _ask("squeue", "--noheader", f"--jobs={job}", "--format=%T").strip()
    except Unavailable as error:
        if _UNKNOWN_JOB not in str(error):
            raise
        return ""
