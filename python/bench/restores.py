"""Times a full checkpoint and its restore, beside ``torch.save`` and ``torch.load`` of as many bytes.

CPU time and written bytes are those of this process and all servers, divided by the size of the weights and the
optimizer state. Reads come from the page cache. All shards are flushed before and after each case, so a restore counts
the flush of its own rows, and not that of earlier pushes.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path

import cli
import monitor
import numpy as np
import recording
import runner
import system_evershard as system
import usage
from workload import Workload

import evershard as es

#: An idle shard is flushed after 30 intervals, which would take a minute by default.
SERVER_ARGS = ["--flush-interval-ms", "250"]


def settled_usage(cluster: es.LocalCluster | None) -> np.ndarray:
    """CPU seconds and written bytes so far."""
    pids = [os.getpid()]
    if cluster is not None:
        monitor.settle(cluster)
        pids += monitor.pids(cluster)
    return np.array([usage.cpu_seconds(pids), usage.written_bytes(pids)])


def measure(case: str, size: int, cluster: es.LocalCluster | None, call: Callable[[], object]) -> None:
    before = settled_usage(cluster)
    _, seconds = runner.timed(call)
    cpu, written = settled_usage(cluster) - before
    for field, value in {"seconds": seconds, "cpu": cpu / size * 1e9, "written": written / size}.items():
        recording.add(f"{case} {field}", value)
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
        measure("torch.save", size, None, save)
        measure("torch.load", size, None, lambda: values.copy_(torch.load(path)))


def with_evershard(workload: Workload, namespace: str, scope: str) -> None:
    with system.local(3, namespace=namespace, server_args=SERVER_ARGS) as cluster:
        (table,), url = system.fill(cluster, workload), f"file://{cluster.dir}/checkpoints"
        size, ids = workload.live_bytes, np.arange(0, workload.rows, 100)
        measure(f"checkpoint of {scope}", size, cluster, partial(cluster.checkpoint, url, "base"))
        saved = table.pull(ids)
        table.push(ids, np.ones_like(saved))
        measure(f"restore of {scope}", size, cluster, partial(cluster.restore, url, "base"))
        if not np.array_equal(cluster.table(table.name).pull(ids), saved):
            raise SystemExit("the restored rows differ")


def restore(args: cli.Args) -> None:
    workload = Workload(rows=args.rows)
    print(f"restore: {workload.live_bytes / 1e6:.0f} MB, 3 replicas, 8 shards")
    with_pytorch(workload.live_bytes)
    with_evershard(workload, "default", "the cluster")
    with_evershard(workload, "team", "a namespace")
