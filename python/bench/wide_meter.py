"""What the cases of `make bench-wide` are made of: pairs of operations, and their CPU time in all processes."""

from __future__ import annotations

import contextlib
import ctypes
import gc
import resource
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import monitor
import numpy as np
import system_evershard as system
from numpy.typing import NDArray

import evershard as es

RULE = es.Adagrad(lr=0.05)
#: A short operation is repeated for this long.
LOOP_SECONDS = 0.04
Action = Callable[[], object]


class Cost(NamedTuple):
    """CPU milliseconds."""

    client: float
    #: The servers and every program that the client has run.
    others: float = 0.0

    @property
    def total(self) -> float:
        return self.client + self.others

    def over(self, calls: float) -> Cost:
        return Cost(self.client / calls, self.others / calls)


#: Takes one measurement. What it does around `cost_of` is not counted.
Side = Callable[[], Cost]


class Pair(NamedTuple):
    """One of our operations, and what a user would do or expect otherwise."""

    name: str
    ours: Side
    alternative: str
    theirs: Side


class Case(NamedTuple):
    """Pairs that share their input. Each is measured before the next is asked for."""

    pairs: Callable[[int], Iterator[Pair]]
    sizes: tuple[int, int]
    #: What a size counts.
    unit: str


def _seconds_of(pid: int) -> float:
    """Zero for a process that has ended, whose time its parent gets. /proc counts only hundredths of a second."""
    clock = ctypes.c_int()
    with contextlib.suppress(OSError):
        if not ctypes.CDLL(None).clock_getcpuclockid(pid, ctypes.byref(clock)):
            return time.clock_gettime(clock.value)
    return 0.0


def _other_seconds(pids: Sequence[int]) -> float:
    ended = resource.getrusage(resource.RUSAGE_CHILDREN)
    return ended.ru_utime + ended.ru_stime + sum(map(_seconds_of, pids))


def cost_of(action: Action, cluster: es.LocalCluster | None = None) -> Cost:
    """It includes all that the cluster's servers use meanwhile, also for their heartbeats."""
    return cost_with(action, [] if cluster is None else [cluster.process.pid, *monitor.pids(cluster)])


def cost_with(action: Action, pids: Sequence[int]) -> Cost:
    # A full collection takes longer than most operations, and would hit one by chance.
    gc.disable()
    try:
        others, client = _other_seconds(pids), time.process_time()
        action()
        return Cost(1e3 * (time.process_time() - client), 1e3 * (_other_seconds(pids) - others))
    finally:
        gc.enable()


def once(action: Action, cluster: es.LocalCluster | None = None) -> Side:
    return lambda: cost_of(action, cluster)


def looped(action: Action, cluster: es.LocalCluster | None = None) -> Side:
    """The mean of the calls that follow a first one."""

    def measure() -> Cost:
        calls = 0

        def loop() -> None:
            nonlocal calls
            deadline = time.monotonic() + LOOP_SECONDS
            while not calls or time.monotonic() < deadline:
                action()
                calls += 1

        action()
        return cost_of(loop, cluster).over(calls)

    return measure


def one_node() -> contextlib.closing[es.LocalCluster]:
    """The cluster of most cases. The alternatives have no replicas either."""
    return system.local(1, 2)


@contextlib.contextmanager
def scratch() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="evershard-bench-") as name:
        yield Path(name)


def random_rows(count: int, dim: int) -> NDArray[np.float32]:
    return np.random.default_rng(0).standard_normal((count, dim), np.float32)


def table_of(cluster: es.Cluster, name: str, rows: NDArray[np.float32]) -> es.Table:
    """Its ids are the row numbers."""
    table = cluster.create_table(name, rows.shape[1], RULE)
    table.assign(np.arange(len(rows)), rows)
    return table
