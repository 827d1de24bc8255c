"""What a checkpoint adds to the one before it: bytes of an increment relative to a full one, and what it takes.

A table of rows x 64 float32 under Adagrad, all of them pushed once; then as many ids as a share of the rows, drawn from Zipf 1.05
with repeats as they come, popularity shuffled over the ids; then a checkpoint, and a full one of the same moment to compare with.

The servers are those of $EVERSHARD_BIN or of `bin/`, and `evershardctl` is the one beside them. Nothing is asserted.
"""

from __future__ import annotations

import sys

import cli
import numpy as np
import runner
from monitor import ctl
from system_evershard import fill, local
from workload import Workload


def options(add: cli.Add) -> None:
    add("--rows", type=int, default=1_000_000)
    add("--share", type=float, nargs="+", default=[0.25], help="ids that are touched, relative to the rows")
    add("--shards", type=int, default=8)
    add("--nodes", type=int, default=1)


def run(args: cli.Args) -> None:
    workload = Workload(rows=args.rows)
    with local(args.nodes, args.shards) as cluster:

        def checkpoint(name: str, *options: str) -> tuple[dict, float]:
            """What it says of itself, and seconds."""
            target = f"file://{cluster.dir}/checkpoints"
            return runner.timed(lambda: ctl(cluster, "checkpoint", "create", "--to", target, "--name", name, *options))

        (table,) = fill(cluster, workload)
        checkpoint("first")
        print(f"{args.rows} rows x {workload.dim} Adagrad, {args.shards} shards, Zipf {workload.zipf}")
        print(f"{'touched':>8} {'distinct':>9} {'added MiB':>10} {'full MiB':>9} {'share':>7} {'seconds':>8} {'full':>6}")
        for number, share in enumerate(args.share):
            touched = Workload(rows=args.rows, batch=int(args.rows * share))
            ids = next(touched.ids())
            table.push(ids, next(touched.gradients()))
            increment, took = checkpoint(f"increment-{number}")
            whole, full_took = checkpoint(f"full-{number}", "--base")
            added, full = increment["bytes_added"], whole["bytes_total"]
            print(
                f"{len(ids):>8} {len(np.unique(ids)):>9} {added / 2**20:>10.1f} {full / 2**20:>9.1f} {added / full:>7.1%} "
                f"{took:>8.1f} {full_took:>6.1f}",
            )


if __name__ == "__main__":
    cli.main("increments", *sys.argv[1:])
