"""Restarts a follower, moves a shard and evicts rows under load, on a table and on one ten times its size."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import NamedTuple
from unittest.mock import patch

import cli
import monitor
import numpy as np
import runner
import system_evershard as system
from workload import values

import evershard as es

DIM, BATCH, LOAD_BATCH = 32, 4096, 50_000
#: With its header and the notes of `max_rows`.
ROW_BYTES = 4 * DIM + 44
#: About 100 MiB: more than `log_retain_bytes`, and less than the smaller store.
MISSED_PUSHES = 205
#: They go to the rows that are used most, and the load beside them to cold ones.
HOT_ROWS = 30_000
EXCESS = 0.1
PAUSE_SECONDS = 1
TIMEOUT_SECONDS = 1800
wait_until = partial(monitor.wait_until, timeout=TIMEOUT_SECONDS)


class Result(NamedTuple):
    sent_bytes: float
    evicted_per_scanned: float


@contextmanager
def pusher(table: es.Table, rows: int, pause: float, _rank: int) -> Iterator[runner.Operation]:
    random, gradients = np.random.default_rng(), values(BATCH, DIM)

    def push() -> None:
        table.push(random.integers(0, rows, BATCH), next(gradients))
        time.sleep(pause)

    yield push


def replicas(cluster: es.LocalCluster) -> dict[int, dict[str, int]]:
    (shard,) = monitor.ctl(cluster, "status", "--no-digest")["shards"]
    return {replica["node"]: replica for replica in shard["replicas"]}


def restart_follower(cluster: es.LocalCluster, table: es.Table) -> float:
    """Returns the bytes of snapshots and log that the follower takes until it has what it missed."""
    (leader,) = monitor.leaders(cluster)
    follower, loaded = leader % 3 + 1, replicas(cluster)[leader]["applied"]
    wait_until(lambda: replicas(cluster)[follower]["applied"] >= loaded, "the load")
    time.sleep(2)
    cluster.kill_node(follower)
    with pusher(table, HOT_ROWS, 0, 0) as push:
        for _ in range(MISSED_PUSHES):
            push()
    missed = replicas(cluster)[leader]["applied"]
    # Only a flush lets the leader purge that log.
    wait_until(lambda: replicas(cluster)[leader]["flushed"] >= missed, "a flush")
    start = time.monotonic()
    cluster.start_node(follower)
    wait_until(lambda: (replicas(cluster)[follower]["last_index"] or 0) >= missed, "the follower")
    counters = monitor.parse_metrics(monitor.metrics_page(cluster.endpoints[follower - 1]))
    files = counters.get('snapshot_bytes_total{kind="received"}', 0.0)
    log = counters['disk_written_bytes_total{part="log"}']
    wait_until(lambda: replicas(cluster)[follower]["applied"] >= missed, "the follower")
    print(f"  restart: {log / 1e6:.0f} MB of log and {files / 1e6:.0f} MB of files, {time.monotonic() - start:.0f} s")
    return log + files


def evict(cluster: es.LocalCluster, table: es.Table, rows: int) -> float:
    """Returns the rows evicted per scanned row, until a tenth of the excess is left."""
    limit, start = round(rows / (1 + EXCESS)), time.monotonic()
    table.set_rules(eviction=es.Eviction(max_rows=limit))
    wait_until(lambda: table.size() <= limit + (rows - limit) / 10, "the eviction")
    seconds = time.monotonic() - start
    evicted, scanned = rows - table.size(), monitor.metrics(cluster)["eviction_scanned_rows_total"]
    print(f"  eviction: {evicted:,} of {scanned:,.0f} scanned rows ({evicted / scanned:.3f}), {seconds:.0f} s")
    return evicted / scanned


def measure(rows: int) -> Result:
    budget = str(max(rows * ROW_BYTES * 2 // 15, 16 << 20))
    flags = ["--memory-budget", budget, "--auto-balance=false", "--split-above-bytes=0", "--restart-seconds=10"]
    direct = patch.dict(os.environ, EVERSHARD_DIRECT_READS_ABOVE_BYTES=budget)
    print(f"{rows:,} rows")
    with direct, system.local(3, 1, server_args=flags) as cluster:
        table = cluster.create_table("rows", DIM, es.SGD(lr=0.01), eviction=es.Eviction(max_rows=2 * rows))
        for first, gradients in zip(range(0, rows, LOAD_BATCH), values(LOAD_BATCH, DIM)):
            table.push(np.arange(first, first + LOAD_BATCH), gradients)
        with runner.running(partial(pusher, table, rows // 2, PAUSE_SECONDS)) as pushes:
            sent = restart_follower(cluster, table)
            node, start = cluster.add_node(), time.monotonic()
            _, seconds = runner.timed(partial(monitor.ctl, cluster, "shard", "move", "0", "--to", str(node)))
            gap = pushes.longest_ms(start, start + seconds) / 1e3 - PAUSE_SECONDS
            print(f"  move: {seconds:.0f} s, longest push {gap:.1f} s")
            ratio = evict(cluster, table, rows)
        if not monitor.ctl(cluster, "scrub", "--timeout", str(TIMEOUT_SECONDS))["shards"][0]["equal"]:
            raise SystemExit("the replicas differ")
    return Result(sent, ratio)


def compare(_args: cli.Args) -> None:
    small, large = measure(1_000_000), measure(10_000_000)
    print(
        f"at ten times the size: {large.sent_bytes / small.sent_bytes:.2f} of the bytes for the same missed pushes, "
        f"{large.evicted_per_scanned / small.evicted_per_scanned:.2f} of the rows evicted per scanned row"
    )
