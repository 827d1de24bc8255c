"""The servers' CPU time for a commit of resident rows, beside an `assign` of the same rows: `make bench-commits`.

Each turn starts three servers, creates the rows, and overwrites all of them once as a warm-up. It then times further
overwrites, with the flushes that they cause. The table has SGD, so both sides send only weights.
"""

from __future__ import annotations

import statistics
from collections.abc import Callable

import cli
import headlines
import monitor
import numpy as np
import report
import system_evershard as system
import turns
import usage

import evershard as es
from evershard.job import step_of

#: Of one `assign`.
PIECE_BYTES = 8 << 20
Overwrite = Callable[[], None]
Side = Callable[[es.Table, np.ndarray, np.ndarray], Overwrite]


def options(add: cli.Add) -> None:
    add("--dim", type=cli.count, nargs="+", default=[64, 256])
    add("--mib", type=cli.count, default=128, help="of the rows, which one commit overwrites")
    add("--commits", type=cli.count, default=6, help="timed in a turn")
    add("--turns", type=cli.count, default=3)


def assigning(table: es.Table, ids: np.ndarray, values: np.ndarray) -> Overwrite:
    rows = PIECE_BYTES // values[0].nbytes

    def overwrite() -> None:
        for start in range(0, len(ids), rows):
            table.assign(ids[start : start + rows], values[start : start + rows])

    return overwrite


def committing(table: es.Table, ids: np.ndarray, values: np.ndarray) -> Overwrite:
    worker = table.cluster.job("bench", 1, staleness=0, aggregate="sum").worker(0)
    handle = table._in(table.cluster, table.cluster._unsettled())
    rows = step_of(worker).handle.resident_rows([handle], 4 * values.nbytes)

    def overwrite() -> None:
        rows.train([(handle, ids, values.ravel())])
        rows.tick()
        span = rows.cut()
        assert span is not None
        step_of(worker).handle.commit(span, b"", [])

    return overwrite


def seconds_per_gb(side: Side, dim: int, args: cli.Args) -> float:
    values = np.random.default_rng(0).random(((args.mib << 20) // (4 * dim), dim), np.float32)
    ids = np.arange(len(values), dtype=np.uint64)
    with system.local(3) as cluster:
        servers = monitor.pids(cluster)
        table = cluster.create_table("rows", dim, optimizer=es.SGD(lr=0.1))
        assigning(table, ids, values)()
        overwrite = side(table, ids, values)
        overwrite()
        monitor.wait_for_flushes(servers, headlines.FLUSH_SECONDS)
        before = usage.cpu_seconds(servers)
        for _ in range(args.commits):
            overwrite()
        monitor.wait_caught_up(cluster)
        monitor.wait_for_flushes(servers, headlines.FLUSH_SECONDS)
        return (usage.cpu_seconds(servers) - before) / (args.commits * values.nbytes / 1e9)


def compare(dim: int, args: cli.Args) -> list[str]:
    sides: list[Side] = [committing, assigning]
    commits, assigns = turns.alternate(lambda side: seconds_per_gb(side, dim, args), sides, args.turns)
    medians = [f"{statistics.median(seconds):.1f}" for seconds in (commits, assigns)]
    return [str(dim), *medians, turns.ratio(commits, assigns)]


def run(args: cli.Args) -> None:
    header = ["floats in a row", "commit, CPU s per GB", "assign, CPU s per GB", "commit over assign"]
    print(report.table(header, [compare(dim, args) for dim in args.dim]))
