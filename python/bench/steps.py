"""What a step of a job costs: workers that pull, push and tick, with steps that are summed, in step, and without a bound.

Three servers and eight shards on this machine, with fsync.
"""

from __future__ import annotations

import sys
from functools import partial

import cli
import monitor
import runner
import system_evershard as system
from workload import Workload

MODES = [("summed", 0, "sum"), ("in step", 0, "apart"), ("no bound", None, "apart")]


def options(add: cli.Add) -> None:
    add("--workers", type=int, default=4)
    add("--seconds", type=float, default=10)
    add("--batch", type=int, nargs="+", default=[64, 4096])


def run(args: cli.Args) -> None:
    print(f"{'ids':>6} {'mode':>9} {'steps/s':>8} {'p50 ms':>8} {'p99 ms':>8}")
    with system.local(3) as cluster:
        for batch in args.batch:
            for mode, staleness, aggregate in MODES:
                job = cluster.job(f"{mode}-{batch}", args.workers, staleness, aggregate=aggregate)
                client = partial(system.job_client, job, Workload(rows=100_000, batch=batch, zipf=0))
                result = runner.measure(client, monitor.pids(cluster), args.workers, args.seconds)
                rate = result["batches_per_s"] / args.workers
                print(f"{batch:>6} {mode:>9} {rate:>8.1f} {result['p50_ms']:>8.1f} {result['p99_ms']:>8.1f}")


if __name__ == "__main__":
    cli.main("steps", *sys.argv[1:])
