"""The state of a local Evershard cluster: metrics, backlog, space and replication progress."""

from __future__ import annotations

import json
import subprocess
import time
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any

import usage

import evershard as es
from evershard.local import find_binary

#: A gauge that the server does not export is reported as unknown, not as zero.
GAUGES = ("dirty_rows", "unflushed_log_bytes", "compaction_pending_bytes", "memory_used_bytes")


def nodes(cluster: es.LocalCluster) -> range:
    return range(1, len(cluster.endpoints) + 1)


def pids(cluster: es.LocalCluster) -> list[int]:
    return [cluster.pid(node) for node in nodes(cluster)]


def leaders(cluster: es.Cluster) -> list[int]:
    """The leading node of each shard that has one."""
    return [shard["leader"] for shard in cluster.routing()["shards"] if shard["leader"]]


def parse_metrics(text: str) -> dict[str, float]:
    """Sums by series and by metric name, without the `evershard_` prefix."""
    sums: dict[str, float] = {}
    for line in text.splitlines():
        if line.startswith("evershard_"):
            series, value = line.removeprefix("evershard_").rsplit(" ", 1)
            for key in {series, series.split("{")[0]}:
                sums[key] = sums.get(key, 0.0) + float(value)
    return sums


def metrics_page(endpoint: str) -> str:
    """`evershard dev` serves a node's metrics on the port after its gRPC port."""
    host, port = endpoint.rsplit(":", 1)
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with direct.open(f"{host}:{int(port) + 1}/metrics", timeout=30) as page:
        return page.read().decode()


def metrics(cluster: es.LocalCluster) -> dict[str, float]:
    """Metrics summed over all nodes."""
    return parse_metrics("\n".join(map(metrics_page, cluster.endpoints)))


def state(cluster: es.LocalCluster, live_bytes: int) -> dict[str, float | None]:
    """Backlog, memory and disk space, as means per node. Every node hosts every shard."""
    found = metrics(cluster)
    totals = {
        **{name: found.get(name) for name in GAUGES},
        "unflushed_entries": found.get("replica_applied_index", 0) - found.get("replica_flushed_index", 0),
        "store_over_live": sum(map(usage.disk_bytes, cluster.dir.glob("node-*/data/replicas"))) / live_bytes,
        "log_disk_bytes": sum(map(usage.disk_bytes, cluster.dir.glob("node-*/data/log"))),
        "resident_bytes": sum(map(usage.resident_bytes, pids(cluster))),
    }
    return {name: None if total is None else total / len(nodes(cluster)) for name, total in totals.items()}


def write_amplification(before: dict[str, float], after: dict[str, float]) -> dict[str, float]:
    """Bytes that all nodes wrote per pushed byte."""
    grown = {name: value - before.get(name, 0.0) for name, value in after.items()}
    pushed = grown.get("push_bytes_total")
    parts = ("log", "flush", "compaction")
    return {p: grown.get(f'disk_written_bytes_total{{part="{p}"}}', 0.0) / pushed for p in parts if pushed}


def is_flushing(servers: list[int]) -> bool:
    """Watches the flush and compaction threads for half a second."""
    before = usage.sample_cpu(servers)
    time.sleep(0.5)
    return usage.background(usage.cpu_by_thread(before, usage.sample_cpu(servers))) >= 0.025


def wait_for_flushes(servers: list[int], timeout: float) -> None:
    """Waits for those that are running, but not for postponed ones."""
    deadline = time.monotonic() + timeout
    while servers and is_flushing(servers) and time.monotonic() < deadline:
        pass


def settle(cluster: es.LocalCluster, timeout: float = 120) -> None:
    """Waits until flush and compaction have nothing left to do, or for `timeout` seconds.

    A replicated shard may postpone its flush until a minute after its last write.
    """
    deadline, idle = time.monotonic() + timeout, 0
    while time.monotonic() < deadline:
        if not is_flushing(pids(cluster)):
            idle += 1
            # Gauges are updated once a second.
            if idle >= 3 and not metrics(cluster).get("unflushed_log_bytes"):
                return


def ctl(cluster: es.Cluster, *args: str) -> Any:
    """The JSON output of the `evershardctl` next to the server binary."""
    binary = str(Path(find_binary()).with_name("evershardctl"))
    command = [binary, "--endpoints", ",".join(cluster.endpoints), "--output", "json", *args]
    return json.loads(subprocess.check_output(command))


def wait_until(condition: Callable[[], object], what: str, timeout: float = 60) -> None:
    deadline = time.monotonic() + timeout
    while not condition():
        if time.monotonic() > deadline:
            raise RuntimeError(f"waited {timeout:g} s for {what}")
        time.sleep(0.25)


def wait_caught_up(cluster: es.Cluster, timeout: float = 60) -> None:
    """Waits until every shard has a leader and no replica lags by more than the entries in flight."""

    def caught_up() -> bool:
        try:
            shards = ctl(cluster, "status", "--no-digest")["shards"]
        except subprocess.CalledProcessError:
            return False
        applied = [[replica["applied"] for replica in shard["replicas"]] for shard in shards]
        led = all(shard["leader"] for shard in shards)
        return led and all(None not in indexes and max(indexes) - min(indexes) <= 64 for indexes in applied)

    wait_until(caught_up, "all replicas to catch up", timeout)
