"""One turn of `make bench-models`: it starts new servers and ranks, and times them from the outside."""

from __future__ import annotations

import os
import signal
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from multiprocessing.connection import Connection, wait
from pathlib import Path
from typing import NamedTuple

import headlines
import models_rank
import monitor
import runner
import system_evershard as system
import usage
from models_rank import Plan

import evershard as es

#: Between two reads of the job's clock: while the ranks train, and once they have finished.
TRAINING_POLL_SECONDS = 0.25
FINAL_POLL_SECONDS = 0.005
#: A turn fails if it has not committed for this long.
STALL_SECONDS = 600


class Figures(NamedTuple):
    """The times are per step."""

    version: str
    step_ms: float
    #: All threads of a rank, as the mean of the ranks.
    trainer_cpu_ms: float
    servers_cpu_ms: float
    #: How often the job's clock was seen to advance. Commits that follow each other closely count as one.
    commits: int


def job_clock(cluster: es.Cluster) -> int:
    """The steps that all ranks have committed, including empty ones. It is 0 until the ranks have created the job."""
    jobs = [job for job in cluster.jobs() if job["name"] == models_rank.RUN_NAME]
    return min((worker["clock"] for job in jobs for worker in job["workers"]), default=0)


def wait_for_loop(pipes: list[Connection], clock: Callable[[], int], first: int, steps: int) -> int:
    """Waits until all ranks have ended a loop, and `clock` is `steps` past `first`. Returns how often it has advanced.

    The clock is checked because a loop that ended before its last commit would otherwise look faster.
    """
    training = list(pipes)
    clocks = [first]
    deadline = time.monotonic() + STALL_SECONDS
    while training or clocks[-1] < first + steps:
        wait(training, TRAINING_POLL_SECONDS if training else FINAL_POLL_SECONDS)
        for pipe in [pipe for pipe in training if pipe.poll()]:
            runner.receive(pipe)
            training.remove(pipe)
        if (now := clock()) > clocks[-1]:
            clocks.append(now)
            deadline = time.monotonic() + STALL_SECONDS
        elif time.monotonic() > deadline:
            raise RuntimeError(f"the ranks have neither committed nor finished in {STALL_SECONDS} s")
    return len(clocks) - 1


def time_loops(plan: Plan, cluster: es.LocalCluster | None, ranks: list[int], pipes: list[Connection]) -> Figures:
    def clock() -> int:
        return 0 if cluster is None else job_clock(cluster)

    servers = [] if cluster is None else monitor.pids(cluster)
    wait_for_loop(pipes, clock, 0, 0 if cluster is None else plan.warm_up)
    monitor.wait_for_flushes(servers, headlines.FLUSH_SECONDS)

    first = clock()
    servers_before = usage.cpu_seconds(servers)
    ranks_before = usage.cpu_seconds(ranks)
    start = time.monotonic()
    for pipe in pipes:
        pipe.send("train")
    commits = wait_for_loop(pipes, clock, first, 0 if cluster is None else plan.steps)
    seconds = time.monotonic() - start
    ranks_used = usage.cpu_seconds(ranks) - ranks_before
    monitor.wait_for_flushes(servers, headlines.FLUSH_SECONDS)
    servers_used = usage.cpu_seconds(servers) - servers_before

    to_ms = 1e3 / plan.steps
    return Figures(es.__version__, seconds * to_ms, ranks_used * to_ms / plan.ranks, servers_used * to_ms, commits)


def measure(plan: Plan) -> Figures:
    """Uses the package that this process has imported, and the server of `$EVERSHARD_BIN`."""
    with ExitStack() as stack:
        # A run keeps its copies of the local state in shared memory by default.
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="evershard-bench-", dir="/dev/shm")))
        cluster = None if plan.options is None else stack.enter_context(system.local(3))
        children = [
            stack.enter_context(runner.child(models_rank.serve, plan, rank, cluster, directory))
            for rank in range(plan.ranks)
        ]
        figures = time_loops(plan, cluster, [pid for pid, _ in children], [pipe for _, pipe in children])
        # An orderly end may upload gigabytes. All ranks die at once, because a survivor would report the others' loss.
        for pid, _ in children:
            os.kill(pid, signal.SIGKILL)
        return figures
