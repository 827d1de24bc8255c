"""Measures the storage layer: `make bench-storage`.

restart   time to serving by table size, after SIGKILL at the end of uniform pushes, with a 1 GiB budget
reclaim   disk space after all rows are removed
snapshot  time for a follower to catch up by snapshot, and the push rate meanwhile
restore   time, CPU and writes of a checkpoint and its restore, beside torch.save and torch.load
hours     resident memory under changing loads, with 20 % of the table in memory (not run by default)
"""

from __future__ import annotations

import sys
import itertools
import time
from collections.abc import Callable
from typing import Any

import cli
import monitor
import system_evershard as system
import usage
from restores import restore
from usage import MIB
from workload import Workload

ROWS_PER_GIB = (1 << 30) // Workload(rows=1).live_bytes


def restart(args: cli.Args) -> None:
    for gib in args.gib:
        workload = Workload(rows=int(gib * ROWS_PER_GIB), zipf=0)
        with system.local(1, server_args=["--memory-budget", str(1 << 30)]) as cluster:
            system.fill(cluster, workload)
            entries = system.measure(cluster, workload, "push", 1, args.seconds)["unflushed_entries"]
            seconds = system.restart(cluster, workload)
            print(f"restart: {gib:g} GiB, {entries:.0f} unflushed entries: {seconds:.2f} s")


def reclaim(args: cli.Args) -> None:
    workload = Workload(rows=args.rows)
    with system.local(1) as cluster:

        def show(when: str) -> None:
            share = monitor.state(cluster, workload.live_bytes)["store_over_live"]
            print(f"reclaim: stores take {share:.2f} x the loaded data {when}")

        (table,) = system.fill(cluster, workload)
        time.sleep(args.seconds / 3)
        show("before removal")
        for ids, _ in workload.all_rows():
            table.remove(ids)
        for third in (1, 2, 3):
            time.sleep(args.seconds / 3)
            show(f"{args.seconds * third / 3:.0f} s after removal")


def snapshot(args: cli.Args) -> None:
    workload = Workload(rows=int(args.snapshot_gib * ROWS_PER_GIB))
    with system.local(3, 1, server_args=["--log-retain-bytes", str(16 * MIB)]) as cluster:
        system.fill(cluster, workload)
        leader = cluster.routing()["shards"][0]["leader"]
        follower = leader % 3 + 1

        def leader_log() -> Any:
            replicas = monitor.ctl(cluster, "status", "--no-digest")["shards"][0]["replicas"]
            return next(replica for replica in replicas if replica["node"] == leader)

        cluster.kill_node(follower)
        last = leader_log()["last_index"]
        with system.traffic(cluster, workload, "push") as pushes:

            def phase(name: str, wait: Callable[[], None]) -> None:
                start, count = time.monotonic(), len(pushes)
                wait()
                seconds = time.monotonic() - start
                print(
                    f"snapshot: {name}: {seconds:.1f} s, {(len(pushes) - count) / seconds:.1f} pushes/s",
                )

            monitor.wait_until(lambda: (leader_log()["purged"] or 0) > last, "the log to be purged", 600)
            phase("follower down", lambda: time.sleep(args.seconds))
            cluster.start_node(follower)
            phase("catching up", lambda: monitor.wait_caught_up(cluster, 600))
            phase("caught up", lambda: time.sleep(args.seconds))
        sent = monitor.metrics(cluster).get('snapshot_bytes_total{kind="sent"}', 0)
        print(f"snapshot: {sent / MIB:.0f} MiB sent for a table of {args.snapshot_gib:g} GiB")


def hours(args: cli.Args) -> None:
    workload = Workload(rows=args.rows)
    loads = itertools.cycle(itertools.product(("step", "push", "pull"), (workload.zipf, 0.0)))
    with system.local(args.hours_nodes, server_args=system.budget_args(workload, 20)) as cluster:
        system.fill(cluster, workload)
        start = time.monotonic()
        while time.monotonic() - start < args.hours * 3600:
            case, zipf = next(loads)
            run = system.measure(cluster, Workload(rows=args.rows, zipf=zipf), case, 1, args.seconds)
            peak = max(usage.resident_bytes(pid, "VmHWM") for pid in monitor.pids(cluster))
            print(
                f"minute {(time.monotonic() - start) / 60:.1f}: {case}, Zipf {zipf:g}, "
                f"{run['batches_per_s']:.0f} batches/s; MiB per node: rows {run['memory_used_bytes'] / MIB:.0f}, "
                f"RSS {run['resident_bytes'] / MIB:.0f}, peak RSS {peak / MIB:.0f}",
            )


PARTS = {part.__name__: part for part in (restart, reclaim, snapshot, restore, hours)}


def options(add: cli.Add) -> None:
    add("--parts", nargs="+", choices=PARTS, default=["restart", "reclaim", "snapshot", "restore"])
    add("--seconds", type=float, default=60, help="length of each load or observation")
    add("--rows", type=int, default=Workload.rows, help="table size for reclaim, restore and hours")
    add("--gib", type=float, nargs="+", default=[1, 4, 10], help="table sizes for restart")
    add("--snapshot-gib", type=float, default=5)
    add("--hours", type=float, default=1)
    add("--hours-nodes", type=int, choices=[1, 3], default=1)


def run(args: cli.Args) -> None:
    for name in args.parts:
        PARTS[name](args)


if __name__ == "__main__":
    cli.main("storage", *sys.argv[1:])
