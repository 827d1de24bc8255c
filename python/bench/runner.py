"""One timed run: worker processes repeat an operation while this process samples the servers."""

from __future__ import annotations

import multiprocessing
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from multiprocessing.connection import Connection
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


def work(pipe: Connection, client: Client, rank: int) -> None:
    with client(rank) as operation:
        pipe.send("ready")
        start, end = pipe.recv()
        while time.monotonic() < start:
            operation()
        cpu, times = time.process_time(), [time.monotonic()]
        while times[-1] < end:
            operation()
            times.append(time.monotonic())
        cpu = time.process_time() - cpu
    pipe.send((np.diff(times), cpu))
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
    rate = sum(len(worker) / worker.sum() for worker in latencies)
    merged = np.concatenate(latencies)
    threads = usage.cpu_by_thread(*samples)
    server_cpu = sum(threads.values())
    return {
        "workers": workers,
        "seconds": seconds,
        "batches_per_s": rate,
        "p50_ms": 1e3 * np.percentile(merged, 50),
        "p99_ms": 1e3 * np.percentile(merged, 99),
        "max_ms": 1e3 * merged.max(),
        "server_cpu_ms": 1e3 * server_cpu / seconds / rate,
        "cpu_ms_per_server": 1e3 * server_cpu / seconds / rate / len(servers),
        "client_cpu_ms": 1e3 * sum(client_cpu) / len(merged),
        "thread_shares": {name: used / server_cpu for name, used in threads.items()},
    }
