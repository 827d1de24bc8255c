"""What a checkpoint a minute costs those who train: steps of a job in minutes with one, relative to minutes without.

Workers pull, push and tick in step on three servers and eight shards of this machine; every other window begins with a checkpoint of all
rows that changed. The first is made before, so that each is an increment. Both kinds of window see the same machine, so their ratio is
what counts; its noise shows in the single pairs. Nothing is asserted.
"""

from __future__ import annotations

import statistics
import sys
import time
from contextlib import ExitStack
from functools import partial

import cli
import runner
import system_evershard as system
from workload import Workload


def options(add: cli.Add) -> None:
    add("--rows", type=int, default=200_000)
    add("--workers", type=int, default=2)
    add("--batch", type=int, default=1024)
    add("--shards", type=int, default=8)
    add("--nodes", type=int, default=3)
    add("--window", type=float, default=60.0, help="seconds from one checkpoint to the next")
    add("--pairs", type=int, default=5, help="windows with a checkpoint, and as many without")


def run(args: cli.Args) -> None:
    workload = Workload(rows=args.rows, batch=args.batch)
    with system.local(args.nodes, args.shards) as cluster, ExitStack() as stack:
        system.fill(cluster, workload)
        job = cluster.job("bench", workers=args.workers)
        steps = stack.enter_context(runner.running(partial(system.job_client, job, workload), args.workers))
        target = f"file://{cluster.dir}/checkpoints"
        cluster.checkpoint(target, "first")
        print(f"{args.rows} rows x {workload.dim} Adagrad, {args.shards} shards, {args.nodes} servers, {args.workers} workers, windows of {args.window:g} s")
        print(f"{'without':>9} {'with one':>9} {'ratio':>7} {'hold ms':>8} {'added MiB':>10} {'took s':>7}   (steps a second)")
        ratios, holds = [], []
        for pair in range(args.pairs):
            rates = {}
            # In turn first, so that a machine that gets slower or faster favours neither.
            for with_one in (pair % 2 == 0, pair % 2 == 1):
                began = time.monotonic()
                if with_one:
                    made = cluster.checkpoint(target, f"c{pair}")
                    took = time.monotonic() - began
                time.sleep(max(0.0, began + args.window - time.monotonic()))
                rates[with_one] = steps.rate(began, time.monotonic()) / args.workers
            ratios.append(rates[True] / rates[False])
            holds.append(made["hold_ms"])
            print(
                f"{rates[False]:>9.1f} {rates[True]:>9.1f} {ratios[-1]:>7.3f} {holds[-1]:>8.1f} {made['bytes_added'] / 2**20:>10.1f} {took:>7.1f}",
            )
        print(f"median: {statistics.median(ratios):.3f} of the steps, workers held for {statistics.median(holds):.1f} ms")


if __name__ == "__main__":
    cli.main("checkpoint-cost", *sys.argv[1:])
