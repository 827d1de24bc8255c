"""Measures the longest step of a worker when a shard leader is killed with SIGKILL, at R=3.

The case `calls` freezes and kills servers under a run and its other calls, `--kills` times each.
"""

from __future__ import annotations

import random
import statistics
import sys
import time

import cli
from monitor import leaders, wait_caught_up
from system_evershard import fill, local, traffic
from workload import Workload


def options(add: cli.Add) -> None:
    add("--rows", type=int, default=Workload.rows)
    add("--kills", type=int, default=12)


def step(args: cli.Args) -> None:
    workload, gaps = Workload(rows=args.rows), []
    with local(3) as cluster:
        fill(cluster, workload)
        for _ in range(args.kills):
            wait_caught_up(cluster)
            with traffic(cluster, workload, "step") as latencies:
                time.sleep(1 + random.random())
                node = random.choice(leaders(cluster))
                latencies.clear()
                cluster.kill_node(node)
                time.sleep(2.5)
            gaps.append(1e3 * max(latencies))
            cluster.start_node(node)
    print(
        f"longest step over {args.kills} kills: p50 {statistics.median(gaps):.0f} ms, max {max(gaps):.0f} ms"
    )


def calls(args: cli.Args) -> None:
    # Only this case needs PyTorch.
    import outages

    outages.run(args)


CASES = {"step": step, "calls": calls}
OPTIONAL = ("calls",)

if __name__ == "__main__":
    cli.main("failover", *sys.argv[1:])
