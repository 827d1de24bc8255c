"""Runs the workers of every benchmark.

`measure` times worker processes for a fixed period. `running` keeps workers busy while the caller changes the cluster.
`together` runs a fixed amount of work on threads, and `repeat` times one operation on the calling thread.
"""

from __future__ import annotations

import multiprocessing
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager
from multiprocessing.connection import Connection
from multiprocessing.pool import ThreadPool
from typing import Any

import numpy as np
import usage

Operation = Callable[[], object]
#: Connects the worker of a rank and yields its operation. Must be picklable.
Client = Callable[[int], AbstractContextManager[Operation]]
#: One line of JSON output.
Result = dict[str, Any]

TIMEOUT_SECONDS = 180


@contextmanager
def child(target: Callable[..., None], *args: object) -> Iterator[tuple[int, Connection]]:
    """Runs `target(pipe, *args)` in a process until the block ends. Yields its pid and the other pipe end."""
    context = multiprocessing.get_context("spawn")
    ours, theirs = context.Pipe()
    process = context.Process(target=target, args=(theirs, *args), daemon=True)
    process.start()
    theirs.close()
    assert process.pid is not None
    try:
        yield process.pid, ours
    finally:
        process.kill()
        process.join()


def receive(pipe: Connection) -> Any:
    if not pipe.poll(TIMEOUT_SECONDS):
        raise RuntimeError(f"a benchmark process did not respond in {TIMEOUT_SECONDS} s")
    try:
        return pipe.recv()
    except EOFError:
        raise RuntimeError("a benchmark process exited early; see its output above") from None


def repeat(operation: Operation, seconds: float) -> np.ndarray:
    """Repeats the operation for `seconds`, and returns its durations."""
    times = [time.monotonic()]
    while times[-1] < times[0] + seconds:
        operation()
        times.append(time.monotonic())
    return np.diff(times)


def work(pipe: Connection, client: Client, rank: int) -> None:
    with client(rank) as operation:
        pipe.send("ready")
        start, end = pipe.recv()
        repeat(operation, start - time.monotonic())
        cpu, latencies = time.process_time(), repeat(operation, end - time.monotonic())
        cpu = time.process_time() - cpu
    pipe.send((latencies, cpu))
    # A peer fails when one of its workers exits before the others have finished.
    pipe.poll(None)


def measure(client: Client, servers: list[int], workers: int, seconds: float) -> Result:
    """Rate, latency and CPU over `seconds`, after a warm-up. Server CPU is the sum over `servers`."""
    with ExitStack() as stack:
        pipes = [stack.enter_context(child(work, client, rank))[1] for rank in range(workers)]
        for pipe in pipes:
            receive(pipe)
        start = time.monotonic() + seconds / 20
        for pipe in pipes:
            pipe.send((start, start + seconds))
        samples = []
        for moment in (start, start + seconds):
            time.sleep(max(0.0, moment - time.monotonic()))
            samples.append(usage.sample_cpu(servers))
        latencies, client_cpu = zip(*map(receive, pipes))
    if not all(map(len, latencies)):
        raise RuntimeError(f"a worker completed no operation in {seconds:g} s; use a longer run")
    rates = [len(worker) / worker.sum() for worker in latencies]
    rate = sum(rates)
    merged = np.concatenate(latencies)
    threads = usage.cpu_by_thread(*samples)
    server_cpu = sum(threads.values())
    return {
        "workers": workers,
        "worker_rates": rates,
        "seconds": seconds,
        "batches_per_s": rate,
        "p50_ms": 1e3 * np.percentile(merged, 50),
        "p99_ms": 1e3 * np.percentile(merged, 99),
        "max_ms": 1e3 * merged.max(),
        "server_cpu_ms": 1e3 * server_cpu / seconds / rate,
        "cpu_ms_per_server": 1e3 * server_cpu / seconds / rate / max(len(servers), 1),
        "client_cpu_ms": 1e3 * sum(client_cpu) / len(merged),
        "thread_shares": {name: used / server_cpu for name, used in threads.items()},
    }


class Timeline:
    """The operations of running workers: when each ended, and how many seconds it took."""

    def __init__(self) -> None:
        self.ends = [time.monotonic()]
        self.latencies: list[float] = []
        self.is_over = threading.Event()

    def wait_past(self, moment: float) -> None:
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while self.ends[-1] <= moment:
            if self.is_over.wait(0.01) or time.monotonic() > deadline:
                raise RuntimeError("the workers have stopped completing operations")

    def _covering(self, start: float, end: float) -> np.ndarray:
        self.wait_past(end)
        ends = np.sort(self.ends[:])
        return ends[max(int(np.searchsorted(ends, start)) - 1, 0) : np.searchsorted(ends, end) + 1]

    def longest_ms(self, start: float, end: float) -> float:
        """The longest time between two ends that overlaps the interval."""
        return 1e3 * float(np.diff(self._covering(start, end)).max())

    def rate(self, start: float, end: float) -> float:
        return (len(self._covering(start, end)) - 2) / (end - start)


@contextmanager
def running(client: Client, workers: int = 1) -> Iterator[Timeline]:
    """Repeats each worker's operation on a thread during the block, which begins once all are connected."""
    timeline, connected = Timeline(), threading.Barrier(workers + 1, timeout=TIMEOUT_SECONDS)

    def loop(rank: int) -> None:
        try:
            with client(rank) as operation:
                connected.wait()
                while not timeline.is_over.is_set():
                    start = time.monotonic()
                    operation()
                    timeline.latencies.append(time.monotonic() - start)
                    timeline.ends.append(time.monotonic())
        finally:
            timeline.is_over.set()
            connected.abort()

    with ThreadPoolExecutor(workers) as pool:
        threads = [pool.submit(loop, rank) for rank in range(workers)]
        try:
            connected.wait()
            yield timeline
        finally:
            timeline.is_over.set()
            for thread in threads:
                thread.result()


def together(task: Callable[[int], None], workers: int) -> None:
    """Runs `task(rank)` on a thread per rank, until all have ended or one has failed."""
    # This pool has daemon threads, so ranks that wait for a failed one do not block the exit.
    with ThreadPool(workers) as pool:
        list(pool.imap_unordered(task, range(workers)))


def timed(action: Callable[[], Any]) -> tuple[Any, float]:
    """The action's result, and its seconds."""
    start = time.monotonic()
    return action(), time.monotonic() - start


def idle(seconds: float) -> tuple[float, float]:
    """Sleeps, and returns the interval."""
    start = time.monotonic()
    time.sleep(seconds)
    return start, time.monotonic()
