"""Benchmark results as text: each run, and a summary of the ratios."""

from __future__ import annotations

import json
import os
import platform
import statistics
from collections.abc import Sequence
from pathlib import Path

import turns
from runner import Result

INSTALL_PEERS = "see docs/internals/testing.md#install-the-peers"
RATE = "batches_per_s"
#: Label, field, "system case" of the numerator and of the denominator (if any).
SUMMARY = [
    ("pull, R=1", RATE, "r1 pull", "openembedding pull"),
    ("pull, R=3", RATE, "r3 pull", "openembedding pull"),
    ("step, R=1", RATE, "r1 step", "openembedding step"),
    ("step, R=3", RATE, "r3 step", "openembedding step"),
    ("step, R=3, bf16", RATE, "r3 step-bf16", "openembedding step"),
    ("CPU per row of one R=3 server", "cpu_ms_per_server", "r3 step", "openembedding step"),
    ("dense 16 MiB pull, R=1", RATE, "r1 dense-pull", "torch dense-pull"),
    ("dense 16 MiB push, R=1", RATE, "r1 dense-push", "torch dense-push"),
    ("step, R=1, {percent} % in memory", RATE, "r1 step-cold", "r1 step"),
    ("flush + compaction CPU share, R=1", "background_share", "r1 step", ""),
    ("flush + compaction CPU share, R=3", "background_share", "r3 step", ""),
    ("stores over live data, R=1", "store_over_live", "r1 step", ""),
    ("stores over live data, R=3", "store_over_live", "r3 step", ""),
    ("restart seconds, R=1", "restart_s", "r1 step", ""),
    ("restart seconds, R=3", "restart_s", "r3 step", ""),
    ("step, R=3, over the baseline's", RATE, "r3 step", "baseline step"),
    ("baseline load time, R=3", "load_s", "baseline load", "r3 load"),
    ("baseline load time, {percent} % in memory", "load_s", "baseline load-cold", "r3 load-cold"),
]


def machine() -> str:
    return f"{platform.machine()}, {len(os.sched_getaffinity(0))} cores, Linux {platform.release()}"


def append_json(path: Path | None, result: Result) -> None:
    if path:
        with path.open("a") as file:
            print(json.dumps(result), file=file)


def spread(milliseconds: list[float]) -> str:
    return f"median {statistics.median(milliseconds):.1f} ms, max {max(milliseconds):.1f} ms"


def table(header: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """An aligned Markdown table."""
    widths = [max(map(len, column)) for column in zip(header, *rows)]
    lines = [header, ["-" * width for width in widths], *rows]
    return "\n".join("| " + " | ".join(map(str.ljust, line, widths)) + " |" for line in lines)


def describe(result: Result) -> str:
    def amount(field: str) -> str:
        if result[field] is None:
            return "n/a"
        return f"{result[field] / 2**20:.0f} MiB" if field.endswith("bytes") else f"{result[field]:.0f}"

    shards = f", {result['shards']} shards" if result.get("shards") else ""
    lines = [f"{result['system']} {result['case']}{shards}, {result['workers']} worker(s): "]
    if "load_s" in result:
        lines[0] += "{rows} rows in {load_s:.2f} s".format_map(result)
    else:
        lines[0] += "{batches_per_s:.1f} batches/s".format_map(result)
        if not result["case"].startswith("dense"):
            lines[0] += f" ({result[RATE] * result['batch'] / 1e6:.2f} M rows/s)"
        lines[0] += ", p50 {p50_ms:.2f} ms, p99 {p99_ms:.2f} ms, max {max_ms:.0f} ms".format_map(result)
        lines.append(
            "CPU per batch: servers {server_cpu_ms:.2f} ms, client {client_cpu_ms:.2f} ms".format_map(result)
        )
    if "background_share" in result:
        shares = [f"{name} {share:.0%}" for name, share in result["thread_shares"].items() if share >= 0.01]
        lines.append(f"flush + compaction {result['background_share']:.1%}; threads: {', '.join(shares)}")
    if "store_over_live" in result:
        lines.append(
            f"backlog per node: dirty rows {amount('dirty_rows')}, unflushed log {amount('unflushed_log_bytes')} "
            f"({amount('unflushed_entries')} entries), compaction {amount('compaction_pending_bytes')}"
        )
        lines.append(
            f"space per node: stores {result['store_over_live']:.2f} x live data, "
            f"log {amount('log_disk_bytes')}, RSS {amount('resident_bytes')}"
        )
    if written := result.get("write_amplification"):
        lines.append(
            "written per pushed byte: " + ", ".join(f"{part} {n:.2f}" for part, n in written.items())
        )
    if "restart_s" in result:
        lines.append(f"restart to serving: {result['restart_s']:.2f} s")
    return "\n    ".join(lines)


def summary(results: list[Result], percent: int) -> str:
    """Ratios within each round, as their median and range, for each number of shards. Omits rows without any."""

    def by_round(field: str, turn: str, workers: int, shards: int | None) -> dict[int, float]:
        return {
            run.get("round", 0): run[field]
            for run in results
            if f"{run['system']} {run['case']}" == turn and run["workers"] == workers and field in run
            if run.get("shards") in (None, shards)
        }

    def ratio(field: str, numerator: str, denominator: str, workers: int, shards: int | None) -> str:
        top = by_round(field, numerator, workers, shards)
        bottom = by_round(field, denominator, workers, shards) if denominator else dict.fromkeys(top, 1.0)
        return turns.ratio(list(top.values()), [bottom.get(number, 0.0) for number in top])

    counts, rows = sorted({run["workers"] for run in results}), []
    for label, field, numerator, denominator in SUMMARY:
        own = [run for run in results if f"{run['system']} {run['case']}" == numerator]
        for shards in dict.fromkeys(run.get("shards") for run in own):
            ratios = [ratio(field, numerator, denominator, workers, shards) for workers in counts]
            if set(ratios) != {"-"}:
                rows.append([label.format(percent=percent), str(shards or ""), denominator, " / ".join(ratios)])
    header = ["case", "shards", "relative to", " / ".join(map(str, counts)) + " workers"]
    return table(header, rows) if rows else ""
