"""The CPU time that an action costs each thread of a local cluster. The clock ticks of `usage` are too coarse."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import monitor
import runner
import usage
from job_model import THREAD_KINDS

import evershard as es

#: The servers are at rest again when a pause costs them at most this, plus twice their idle rate.
REST_MS, PAUSE_SECONDS = 2.0, 0.04

#: CPU time in ms by node, kind of thread and thread id.
Times = dict[tuple[int, str, int], float]


@dataclass(frozen=True)
class Used:
    #: CPU time of this process, in ms.
    client: float
    threads: Times

    def by_kind(self, nodes: list[int] | None = None) -> dict[str, float]:
        """Summed over these nodes, or over all. Flushes are left out."""
        own = [(kind, ms) for (node, kind, _), ms in self.threads.items() if nodes is None or node in nodes]
        return {wanted: sum(ms for kind, ms in own if kind == wanted) for wanted in THREAD_KINDS}

    def servers(self) -> float:
        return sum(self.by_kind().values())

    def each(self, node: int, kind: str) -> list[float]:
        return [ms for thread, ms in self.threads.items() if thread[:2] == (node, kind)]


def kind_of(name: str) -> str:
    if name.startswith(usage.BACKGROUND_THREADS):
        return "flush"
    if name.startswith("log-writer"):
        return "log"
    return next((kind for kind in ("read", "apply") if name.startswith(kind)), "runtime")


def since(before: Times, after: Times) -> Used:
    return Used(0.0, {thread: ms - before.get(thread, 0.0) for thread, ms in after.items()})


class Meter:
    def __init__(self, cluster: es.LocalCluster):
        self.pids = dict(zip(monitor.nodes(cluster), monitor.pids(cluster)))
        self.kinds: dict[str, str] = {}
        #: Per second.
        self.idle = Used(0.0, {})

    def sample(self) -> Times:
        times = {}
        for node, pid in self.pids.items():
            for thread in os.listdir(f"/proc/{pid}/task"):
                task = f"/proc/{pid}/task/{thread}"
                with suppress(FileNotFoundError, ProcessLookupError), open(f"{task}/schedstat", "rb", 0) as file:
                    if thread not in self.kinds:
                        self.kinds[thread] = kind_of(Path(task, "comm").read_text())
                    times[node, self.kinds[thread], int(thread)] = int(file.read().split()[0]) / 1e6
        if not any(times.values()):
            raise RuntimeError("/proc/PID/task/TID/schedstat has no CPU times: the slices need CONFIG_SCHED_INFO")
        return times

    def calibrate(self) -> None:
        """Learns what the servers use at rest, which `measure` then subtracts."""
        time.sleep(0.5)
        before, start = self.sample(), time.monotonic()
        time.sleep(1.2)
        used, seconds = since(before, self.sample()), time.monotonic() - start
        self.idle = Used(0.0, {thread: ms / seconds for thread, ms in used.threads.items()})

    def measure(self, action: Callable[[], object]) -> Used:
        """Includes what the servers do after the action has returned, such as the followers' applying."""
        before, start, cpu = self.sample(), time.monotonic(), time.process_time()
        action()
        client, deadline = 1e3 * (time.process_time() - cpu), time.monotonic() + runner.TIMEOUT_SECONDS
        last, now = self.sample(), time.monotonic()
        while now < deadline:
            time.sleep(PAUSE_SECONDS)
            previous, then, last, now = last, now, self.sample(), time.monotonic()
            if since(previous, last).servers() <= REST_MS + 2 * self.idle.servers() * (now - then):
                used, idle = since(before, last).threads, self.idle.threads
                return Used(client, {thread: ms - idle.get(thread, 0.0) * (now - start) for thread, ms in used.items()})
        raise RuntimeError(f"the servers did not come to rest in {runner.TIMEOUT_SECONDS} s")
