"""Charts step rate and CPU against batch size, dim, tables per step and table size: `make bench-growth`.

One parameter varies at a time. Several tables share the rows and the batch, so that fewer of a step's ids
are duplicates. The runs are short and show trends; `make bench-peers` measures sustained rates.
"""

from __future__ import annotations

import sys
import tempfile
from dataclasses import asdict, replace
from pathlib import Path

import chart
import cli
import monitor
import numpy as np
import report
import system_evershard
from runner import Result
from workload import Workload

AXES = ["batch", "dim", "tables", "rows"]
#: Field, heading and format. The first two are charted.
COLUMNS = [
    ("mrows_per_s", "M rows/s", ".2f"),
    ("server_us_per_row", "server CPU us/row", ".2f"),
    ("client_us_per_row", "client CPU us/row", ".2f"),
    ("p99_ms", "p99 ms", ".1f"),
    ("distinct_share", "distinct ids", ".0%"),
    ("background_share", "flush + compaction", ".0%"),
    ("overhead_bytes_per_row", "B/row over floats", ".1f"),
    ("rss_overhead_bytes_per_row", "the same by RSS", ".0f"),
]


def per_row(workload: Workload, run: Result) -> Result:
    batches = next(workload.ids()).reshape(workload.tables, -1)
    return {
        "mrows_per_s": run["batches_per_s"] * workload.batch / 1e6,
        "server_us_per_row": 1e3 * run["server_cpu_ms"] / workload.batch,
        "client_us_per_row": 1e3 * run["client_cpu_ms"] / workload.batch,
        "distinct_share": sum(len(np.unique(ids)) for ids in batches) / workload.batch,
        "overhead_bytes_per_row": (run["memory_used_bytes"] - workload.live_bytes) / workload.rows,
        "rss_overhead_bytes_per_row": (run["resident_bytes"] - workload.live_bytes) / workload.rows,
    }


def measure(args: cli.Args, workloads: list[Workload]) -> dict[Workload, Result]:
    """Workloads that differ only in batch size share a cluster."""
    groups: dict[Workload, list[Workload]] = {}
    for workload in dict.fromkeys(workloads):
        groups.setdefault(replace(workload, batch=Workload.batch), []).append(workload)
    results = {}
    for shared, group in groups.items():
        with system_evershard.local(args.replicas, server_args=["--memory-budget", "0"]) as cluster:
            system_evershard.fill(cluster, shared)
            monitor.settle(cluster, args.seconds)
            for workload in group:
                run = system_evershard.measure(cluster, workload, "step", args.workers, args.seconds)
                results[workload] = {**asdict(workload), **run, **per_row(workload, run)}
                print(f"{workload}: {run['batches_per_s']:.1f} steps/s")
                report.append_json(args.json, results[workload])
    return results


def options(add: cli.Add) -> None:
    add("--axes", nargs="+", choices=AXES, default=AXES)
    add("--rows", type=int, default=Workload.rows, help="the large table has ten times as many")
    add("--replicas", type=int, choices=[1, 3], default=1, help="each needs 6 GB of memory")
    add("--workers", type=int, default=1)
    add("--seconds", type=float, default=10, help="length of a run")
    add("--svg", type=Path, default=Path(tempfile.gettempdir(), "evershard-growth.svg"), metavar="FILE")
    add("--json", type=Path, metavar="FILE", help="append one JSON line per run")


def run(args: cli.Args) -> None:
    base = Workload(rows=args.rows)
    points = {
        "batch": {n: replace(base, batch=n) for n in (256, 1024, 4096, 16384, 65536)},
        "dim": {n: replace(base, dim=n) for n in (16, 64, 256)},
        "tables": {n: replace(base, tables=n) for n in (1, 4, 16, 64)},
        "rows": {n: replace(base, rows=n) for n in (args.rows, 10 * args.rows)},
    }
    print(f"R={args.replicas}, {args.workers} worker(s), {args.seconds:g} s per run")
    results = measure(args, [workload for axis in args.axes for workload in points[axis].values()])
    rows, panels = [], []
    for axis in args.axes:
        runs = {str(n): results[workload] for n, workload in points[axis].items()}
        rows += [[f"{axis} {n}", *(format(runs[n][field], spec) for field, _, spec in COLUMNS)] for n in runs]
        panels.append(
            [(f"{title} by {axis}", {n: runs[n][field] for n in runs}) for field, title, _ in COLUMNS[:2]]
        )
    print(report.table(["varied", *(title for _, title, _ in COLUMNS)], rows))
    args.svg.write_text(chart.svg(panels))
    print(f"chart: {args.svg}")


if __name__ == "__main__":
    cli.main("growth", *sys.argv[1:])
