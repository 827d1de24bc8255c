"""Evershard under the workload: loading, the operation of each case, and restart."""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from functools import partial
from typing import Any

import monitor
import numpy as np
import runner
import usage
from numpy.typing import ArrayLike
from workload import DENSE_FLOATS, LEARNING_RATE, Workload, values

import evershard as es


def local(
    nodes: int, shards: int = 8, durability: str = "fsync", server_args: Sequence[str] = (), **options: Any
) -> closing[es.LocalCluster]:
    """A temporary cluster whose client outlasts write stalls."""
    timeout = runner.TIMEOUT_SECONDS
    cluster = es.local(nodes, shards, durability=durability, server_args=server_args, timeout=timeout, **options)
    return closing(cluster)


def budget_args(workload: Workload, percent: int) -> list[str]:
    """Server flags that keep this share of the rows in memory, or the smallest accepted budget."""
    table_bytes = workload.live_bytes + 36 * workload.rows
    return ["--memory-budget", str(max(table_bytes * percent // 100, 16 << 20))]


def create_tables(cluster: es.Cluster, workload: Workload) -> list[es.Table]:
    """Creates the tables, or opens them if they exist."""
    optimizer = es.Adagrad(lr=LEARNING_RATE)
    return [
        cluster.create_table(f"bench-{number}", workload.dim, optimizer, es.Normal(std=0.01, seed=number))
        for number in range(workload.tables)
    ]


def fill(cluster: es.Cluster, workload: Workload) -> list[es.Table]:
    """Pushes to every row once. Assigning would leave the accumulators constant, and so compressible."""
    tables = create_tables(cluster, workload)
    for table in tables:
        for ids, gradients in workload.all_rows():
            table.push(ids, gradients)
    return tables


def fill_dense(cluster: es.Cluster) -> None:
    tensor = cluster.create_tensor("dense", DENSE_FLOATS, optimizer=es.SGD(lr=LEARNING_RATE))
    tensor.assign(next(values(1, DENSE_FLOATS))[0])


def load(cluster: es.LocalCluster, workload: Workload, batch: int) -> runner.Result:
    """Times the assignment of every row of a new table, `batch` rows per call."""
    (table,), chunks = create_tables(cluster, workload), workload.all_rows(batch)
    start = time.monotonic()
    for ids, rows in chunks:
        table.assign(ids, rows)
    return {"workers": 1, "load_s": time.monotonic() - start, **monitor.state(cluster, workload.live_bytes)}


def operation(cluster: es.Cluster, workload: Workload, case: str) -> runner.Operation:
    if case.startswith("dense"):
        tensor, dense = cluster.tensor("dense"), values(1, DENSE_FLOATS)
        return tensor.pull if case == "dense-pull" else lambda: tensor.push(next(dense)[0])
    encoding = "bf16" if case == "step-bf16" else "f32"
    tables = [table.with_encoding(encoding) for table in create_tables(cluster, workload)]
    table, ids, gradients = tables[0], workload.ids(), workload.gradients()

    def step() -> None:
        batch = next(ids)
        table.pull(batch)
        table.push(batch, next(gradients))

    def step_many() -> None:
        batches = next(ids).reshape(len(tables), -1)
        cluster.pull_many(list(zip(tables, batches)))
        cluster.push_many(list(zip(tables, batches, next(gradients).reshape(*batches.shape, -1))))

    if case.startswith("step"):
        return step if len(tables) == 1 else step_many
    operations: dict[str, runner.Operation] = {
        "pull": lambda: table.pull(next(ids)),
        "push": lambda: table.push(next(ids), next(gradients)),
        "push-pull": lambda: table.push_pull(next(ids), next(gradients), updated=True),
    }
    return operations[case]


@contextmanager
def client(endpoints: Sequence[str], workload: Workload, case: str, _rank: int) -> Iterator[runner.Operation]:
    with es.connect(endpoints, timeout=runner.TIMEOUT_SECONDS) as cluster:
        yield operation(cluster, workload, case)


def job_step(worker: es.Worker, table: es.Table, workload: Workload, push: Callable[..., object]) -> runner.Operation:
    """Pulls, pushes and ticks. `push` is the worker's `push` or `push_async`."""
    ids, gradients = workload.ids(), workload.gradients()

    def step() -> None:
        batch = next(ids)
        worker.pull(table, batch)
        push(table, batch, next(gradients))
        worker.tick()

    return step


@contextmanager
def job_client(job: es.Job, workload: Workload, rank: int) -> Iterator[runner.Operation]:
    with job.worker(rank) as worker:
        yield job_step(worker, create_tables(job.cluster, workload)[0], workload, worker.push_async)


def check_sums(sums: ArrayLike, pushes: int) -> None:
    """Checks values that began at zero and took gradients of 1 with SGD at a rate of 1."""
    if not np.equal(sums, -pushes).all():
        raise RuntimeError(f"wrong sums: expected {-pushes}, found {np.unique(sums)}")


@contextmanager
def summing(cluster: es.Cluster, batches: int, batch: int, dim: int) -> Iterator[runner.Operation]:
    """A step that pulls and pushes fixed batches in turn. The end of the block checks the sums."""
    table = cluster.create_table("sums", dim, es.SGD(lr=1.0), es.Zeros())
    ids, ones = np.arange(batches * batch).reshape(batches, batch), np.ones((batch, dim), np.float32)
    pushes, turns = [0] * batches, itertools.cycle(range(batches))

    def step() -> None:
        number = next(turns)
        table.pull(ids[number])
        table.push(ids[number], ones)
        pushes[number] += 1

    yield step
    for number, count in enumerate(pushes):
        check_sums(table.pull(ids[number]), count)


def measure(
    cluster: es.LocalCluster, workload: Workload, case: str, workers: int, seconds: float
) -> runner.Result:
    """One run on a filled cluster, with the backlog that it leaves."""
    before = monitor.metrics(cluster)
    result = runner.measure(
        partial(client, cluster.endpoints, workload, case), monitor.pids(cluster), workers, seconds
    )
    return {
        **result,
        **monitor.state(cluster, 4 * DENSE_FLOATS if case.startswith("dense") else workload.live_bytes),
        "background_share": usage.background(result["thread_shares"]),
        "write_amplification": monitor.write_amplification(before, monitor.metrics(cluster)),
    }


@contextmanager
def traffic(cluster: es.Cluster, workload: Workload, case: str) -> Iterator[list[float]]:
    """Runs one worker during the block. Yields the growing list of its latencies in seconds."""
    with runner.running(partial(client, cluster.endpoints, workload, case)) as timeline:
        yield timeline.latencies


def restart(cluster: es.LocalCluster, workload: Workload) -> float:
    """Kills node 1 with SIGKILL. Returns the seconds from its start until it serves the rows of a new step."""
    cluster.kill_node(1)
    ids, gradients = next(workload.ids()), next(workload.gradients())
    start = time.monotonic()
    cluster.start_node(1)
    timeout = runner.TIMEOUT_SECONDS
    with es.connect(cluster.endpoints, timeout=timeout, connect_timeout=timeout) as fresh:
        fresh.table("bench-0").push_pull(ids, gradients)
        fresh.table("bench-0").pull(ids, consistency="bounded", max_staleness_ms=1000, node=1)
        return time.monotonic() - start
