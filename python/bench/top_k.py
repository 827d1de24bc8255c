"""Top-k search on the servers beside NumPy, and the push rate during searches: `make bench-top-k`."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

import cli
import monitor
import numpy as np
import report
import runner
import system_evershard as system
from workload import Workload

import evershard as es

QUERIES = np.random.default_rng(1).standard_normal((64, Workload.dim), np.float32)
K = 10


@contextmanager
def searcher(table: es.Table, case: str, _rank: int) -> Iterator[runner.Operation]:
    if not case.startswith("NumPy"):
        yield partial(table.top_k, QUERIES, K, metric=case)
        return
    rows = table.export()[1]
    scores = np.empty((len(QUERIES), len(rows)), np.float32)
    product = partial(np.matmul, QUERIES, rows.T, out=scores)
    product()
    yield product if "only" in case else lambda: [np.argpartition(of, -K)[-K:].copy() for of in product()]


def options(add: cli.Add) -> None:
    add("--seconds", type=float, default=15, help="duration of each case")
    add("--replicas", type=int, default=3)


def run(args: cli.Args) -> None:
    workload = Workload()
    print(f"{workload}; R={args.replicas}; NumPy {np.__version__}")
    with system.local(args.replicas) as cluster:
        (table,) = system.create_tables(cluster, workload)
        random = np.random.default_rng(0)
        for ids, rows in workload.all_rows():
            table.assign(ids, random.standard_normal(rows.shape, np.float32))
        monitor.settle(cluster)
        pids = monitor.pids(cluster)
        rates = {
            case: runner.measure(partial(searcher, table, case), pids, 1, args.seconds)["batches_per_s"]
            for case in ("NumPy", "NumPy, product only", "dot", "cosine", "l2")
        }
        lines = [[case, f"{1e3 / rate:.0f}", f"{rate / rates['NumPy']:.2f}"] for case, rate in rates.items()]
        print(report.table(["case", "ms", "speed over NumPy's"], lines))
        alone = system.measure(cluster, workload, "push", 1, args.seconds)["batches_per_s"]
        with runner.running(partial(searcher, table, "dot")) as searches:
            beside = system.measure(cluster, workload, "push", 1, args.seconds)["batches_per_s"]
        print(f"pushes per second: {alone:.0f} alone, {beside:.0f} during searches, ratio {beside / alone:.2f}")
        print(f"longest search during pushes: {1e3 * max(searches.latencies):.0f} ms")
