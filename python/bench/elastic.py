"""Measures what placement changes cost a worker on four nodes: `make bench-elastic`.

transfer  the longest step while a shard's leadership is transferred
move      the longest step while a leader's replica moves to another node
split     the longest step while a shard is split
rebuild   the step rate while the replicas of a permanently lost node are rebuilt
"""

from __future__ import annotations

import shutil
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from statistics import median
from typing import Any

import cli
import monitor
import runner
import system_evershard as system
from report import spread
from runner import idle
from usage import MIB
from workload import Workload

import evershard as es

NODES, SHARDS, REPLICAS = 4, 8, 3
#: A measurement continues this long after a change, to include the client's switch to the new routing.
AFTERMATH_SECONDS = 0.5

Shard = dict[str, Any]


@contextmanager
def worker(cluster: es.Cluster, batch: int, dim: int) -> Iterator[runner.Timeline]:
    """Pulls and pushes on its own connection during the block, then checks the sums."""
    with (
        es.connect(cluster.endpoints) as own,
        system.summing(own, 16, batch, dim) as step,
        runner.running(lambda _: nullcontext(step)) as steps,
    ):
        time.sleep(1)
        yield steps


@contextmanager
def filled(workload: Workload, *server_args: str) -> Iterator[es.LocalCluster]:
    """A cluster with flushed data. Balancing is off, so only the measured change moves anything."""
    with system.local(NODES, SHARDS, server_args=["--auto-balance", "false", *server_args]) as cluster:
        system.fill(cluster, workload)
        monitor.settle(cluster, 10)
        yield cluster


def hosts(shard: Shard) -> list[int]:
    return [replica["node"] for replica in shard["replicas"]]


def await_shards(cluster: es.Cluster, condition: Callable[[dict[int, Shard]], object], what: str) -> dict[int, Shard]:
    """Polls the routing table until its shards, by id, meet the condition."""
    deadline = time.monotonic() + 120
    while not condition(shards := {shard["id"]: shard for shard in cluster.routing()["shards"]}):
        if time.monotonic() > deadline:
            raise RuntimeError(f"waited 120 s for {what}")
        time.sleep(0.05)
    return shards


def is_stable(shards: dict[int, Shard]) -> bool:
    return all(shard["leader"] and len(hosts(shard)) == REPLICAS for shard in shards.values())


def transfer_leader(cluster: es.Cluster, shard: Shard) -> None:
    number, to = shard["id"], next(node for node in hosts(shard) if node != shard["leader"])
    monitor.ctl(cluster, "shard", "transfer-leader", str(number), "--to", str(to))
    await_shards(cluster, lambda shards: shards[number]["leader"] == to, "the transfer")


def move_leader(cluster: es.Cluster, shard: Shard) -> None:
    number, source = shard["id"], shard["leader"]
    to = min(set(range(1, NODES + 1)) - set(hosts(shard)))
    monitor.ctl(cluster, "shard", "move", str(number), "--from", str(source), "--to", str(to))
    await_shards(cluster, lambda shards: source not in hosts(shards[number]) and is_stable(shards), "the move")


def split_shard(cluster: es.Cluster, shard: Shard) -> None:
    number, group = shard["id"], shard["group"]
    monitor.ctl(cluster, "shard", "split", str(number))
    await_shards(cluster, lambda shards: shards[number]["group"] != group and is_stable(shards), "the split")


def waits(name: str, change: Callable[[es.Cluster, Shard], None], args: cli.Args) -> None:
    """Changes one shard after another. Each change is followed by an undisturbed window of the same length."""
    workload, longest, undisturbed, seconds = Workload(rows=args.rows), [], [], []
    with filled(workload) as cluster, worker(cluster, 256, 8) as steps:
        for number in range(args.repeats):
            shard = await_shards(cluster, is_stable, "every shard to have a leader")[number % SHARDS]
            start = time.monotonic()
            change(cluster, shard)
            done, end = idle(AFTERMATH_SECONDS)
            seconds.append(done - start)
            longest.append(steps.longest_ms(start, end))
            undisturbed.append(steps.longest_ms(*idle(end - start)))
            print(f"{name}: shard {shard['id']} in {seconds[-1]:.2f} s: longest step {longest[-1]:.1f} ms")
    print(
        f"{name} x {args.repeats}, {workload.live_bytes / SHARDS / MIB:.0f} MiB per shard, {median(seconds):.2f} s "
        f"each: longest step {spread(longest)}; undisturbed {spread(undisturbed)}; sums exact"
    )


def rebuild(args: cli.Args) -> None:
    workload, lost = Workload(rows=args.rebuild_rows), 1
    with filled(workload, "--replace-after-seconds", "3") as cluster, worker(cluster, 4096, 64) as steps:
        before = steps.rate(*idle(args.seconds))
        placed = await_shards(cluster, is_stable, "every shard to have a leader")
        count = sum(lost in hosts(shard) for shard in placed.values())
        cluster.kill_node(lost)
        shutil.rmtree(cluster.dir / f"node-{lost}/data")

        def has_begun(shards: dict[int, Shard]) -> bool:
            return any(hosts(shard) != hosts(placed[number]) for number, shard in shards.items())

        def has_ended(shards: dict[int, Shard]) -> bool:
            return is_stable(shards) and not any(lost in hosts(shard) for shard in shards.values())

        await_shards(cluster, has_begun, "the rebuild to begin")
        start = time.monotonic()
        await_shards(cluster, has_ended, "the rebuild to end")
        end = time.monotonic()
        during, longest, after = steps.rate(start, end), steps.longest_ms(start, end), steps.rate(*idle(args.seconds))
    print(f"rebuild: {count} replicas, {count * workload.live_bytes / SHARDS / MIB:.0f} MiB in {end - start:.1f} s")
    print(
        f"rebuild: {before:.1f} steps/s before, {during:.1f} during ({during / before:.2f} x), {after:.1f} after; "
        f"longest step {longest:.0f} ms; sums exact"
    )


def options(add: cli.Add) -> None:
    add("--repeats", type=cli.count, default=5, help="changes in transfer, move and split")
    add("--rows", type=cli.count, default=200_000, help="rows of 512 bytes in transfer, move and split")
    add("--rebuild-rows", type=cli.count, default=1_000_000, help="rows of 512 bytes in rebuild")
    add("--seconds", type=cli.positive, default=5, help="length of the measurements before and after the rebuild")


CASES = {
    "transfer": partial(waits, "transfer", transfer_leader),
    "move": partial(waits, "move", move_leader),
    "split": partial(waits, "split", split_shard),
    "rebuild": rebuild,
}


if __name__ == "__main__":
    cli.main("elastic", *sys.argv[1:])
