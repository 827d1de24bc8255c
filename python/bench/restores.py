"""Times a full checkpoint and its restore, beside ``torch.save`` and ``torch.load`` of as many bytes.

CPU time and written bytes are those of this process and all servers, until they are idle again. They are divided by
the size of the weights and the optimizer state. Reads come from the page cache.
"""

from __future__ import annotations

import os
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import cli
import monitor
import numpy as np
import runner
import system_evershard as system
import usage
from workload import Workload

#: The processes are idle once they use less than this share of a core for a second.
IDLE_SHARE, SETTLE_SECONDS_MAX = 0.15, 60


def settled_usage(pids: list[int]) -> np.ndarray:
    """CPU seconds and written bytes so far."""
    for _ in range(SETTLE_SECONDS_MAX):
        cpu = usage.cpu_seconds(pids)
        time.sleep(1)
        if usage.cpu_seconds(pids) - cpu < IDLE_SHARE:
            break
    return np.array([usage.cpu_seconds(pids), usage.written_bytes(pids)])


def measure(case: str, size: int, servers: list[int], call: Callable[[], object]) -> None:
    pids = [os.getpid(), *servers]
    before = settled_usage(pids)
    _, seconds = runner.timed(call)
    cpu, written = settled_usage(pids) - before
    print(
        f"restore: {case}: {seconds:.2f} s, {size / seconds / 1e6:.0f} MB/s, {cpu / size * 1e9:.1f} CPU s per GB, "
        f"{written / size:.2f} bytes written per byte"
    )


def with_pytorch(size: int) -> None:
    import torch

    def save() -> None:
        with path.open("wb") as file:
            torch.save(values, file)
            file.flush()
            os.fsync(file.fileno())

    with tempfile.TemporaryDirectory() as home:
        values, path = torch.randn(size // 4), Path(home, "values.pt")
        measure("torch.save", size, [], save)
        measure("torch.load", size, [], lambda: values.copy_(torch.load(path)))


def with_evershard(workload: Workload, namespace: str, scope: str) -> None:
    with system.local(3, namespace=namespace) as cluster:
        (table,), url = system.fill(cluster, workload), f"file://{cluster.dir}/checkpoints"
        size, servers, ids = workload.live_bytes, monitor.pids(cluster), np.arange(0, workload.rows, 100)
        measure(f"checkpoint of {scope}", size, servers, partial(cluster.checkpoint, url, "base"))
        saved = table.pull(ids)
        table.push(ids, np.ones_like(saved))
        measure(f"restore of {scope}", size, servers, partial(cluster.restore, url, "base"))
        if not np.array_equal(cluster.table(table.name).pull(ids), saved):
            raise SystemExit("the restored rows differ")


def restore(args: cli.Args) -> None:
    workload = Workload(rows=args.rows)
    print(f"restore: {workload.live_bytes / 1e6:.0f} MB, 3 replicas, 8 shards")
    with_pytorch(workload.live_bytes)
    with_evershard(workload, "default", "the cluster")
    with_evershard(workload, "team", "a namespace")
