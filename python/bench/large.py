"""Measures tables of many times the memory budget: `make bench-large`.

cycle    steps on 30 M rows with a budget of 2 GiB, over whole compaction cycles, with one and with three replicas
table    load, step, restart, trainer and checkpoint times of one such node, just after the load
move     a 2.5 GiB shard with three replicas moves under two pushing threads
reshape  a 6 GiB shard with one replica moves, then splits, under two pushing threads
operate  a follower restarts, a shard moves and rows are evicted under load, at 1 M and at 10 M rows
bytes    disk space per row of 64 with row-wise Adagrad, by dtype
workers  server CPU per shard and worker, with 32 workers on 64 shards

Cases shrink if the temporary directory has too little space.
"""

from __future__ import annotations

import itertools
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from unittest.mock import patch

import cli
import job_model
import monitor
import numpy as np
import operations
import recording
import runner
import slices
import system_evershard as system
import usage
from job_shape import Job
from workload import Workload, values

import evershard as es

GIB = 1 << 30
#: A row of 64 with Adagrad, on disk.
ROW_BYTES = 540
LOAD_BATCH = 50_000
ACCELERATOR_SECONDS = 0.05
CYCLE_SECONDS_MAX = 3600
COMPACTED = 'disk_written_bytes_total{part="compaction"}'


def fitting_rows(rows: int, copies: float) -> int:
    """As many of `rows` as the disk can hold `copies` times."""
    free = shutil.disk_usage(tempfile.gettempdir()).free - 4 * GIB
    fitting = min(rows, int(free / copies / ROW_BYTES) // (5 * LOAD_BATCH) * 5 * LOAD_BATCH)
    if fitting <= 0:
        raise SystemExit(f"{tempfile.gettempdir()} has too little free space; set TMPDIR")
    if fitting < rows:
        print(f"{free / GIB:.0f} GiB of disk are usable: scaling down from {rows:,} to {fitting:,} rows")
    return fitting


def load(table: es.Table, rows: int) -> list[float]:
    """Pushes to every row once. Returns the rows per second of each fifth."""
    rates, gradients = [], values(LOAD_BATCH, table.dim)
    for fifth in np.array_split(np.arange(0, rows, LOAD_BATCH), 5):
        start = time.monotonic()
        for first in fifth:
            table.push(np.arange(first, first + LOAD_BATCH), next(gradients))
        rates.append(len(fifth) * LOAD_BATCH / (time.monotonic() - start))
    return rates


def cached_share(directory: Path) -> str:
    """How much of the stores' files is in the page cache."""
    if not shutil.which("fincore"):
        return "an unknown share (install fincore)"
    command = ["fincore", "--bytes", "--noheadings", "--output", "RES,SIZE", *map(str, directory.rglob("*.sst"))]
    # Compaction can delete a file meanwhile.
    listed = subprocess.run(command, capture_output=True, text=True, check=False).stdout
    cached, size = np.array(listed.split(), np.int64).reshape(-1, 2).sum(axis=0)
    return f"{cached / size:.0%} of {size / GIB:.1f} GiB"


def trainer_step(target: es.Table, workload: Workload, seconds: float) -> float:
    """Seconds per step of an exact `est.pipeline`, with a sleep for the accelerator."""
    import torch

    import evershard.torch as est

    torch.set_num_threads(1)
    model, ends = est.Embedding(table=target), []
    optimizer = est.Optimizer(model)
    # A list, because the pipeline does not read ahead of a loader that draws from a global generator.
    batches = itertools.islice(workload.ids(), 2 + int(seconds / ACCELERATOR_SECONDS))
    for ids in est.pipeline(model, list(map(torch.from_numpy, batches))):
        rows = model(ids)
        time.sleep(ACCELERATOR_SECONDS)
        rows.square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        ends.append(time.monotonic())
        if ends[-1] > ends[0] + seconds:
            break
    return float(np.diff(ends).mean())


def new_id_cpu(cluster: es.LocalCluster, workload: Workload, steps: int = 200) -> float:
    """Milliseconds of server CPU per step whose ids are all new."""
    (target,), gradients = system.create_tables(cluster, workload), workload.gradients()
    before = usage.cpu_seconds(monitor.pids(cluster))
    for first in itertools.islice(itertools.count(workload.rows, workload.batch), steps):
        ids = np.arange(first, first + workload.batch)
        target.pull(ids)
        target.push(ids, next(gradients))
    return 1e3 * (usage.cpu_seconds(monitor.pids(cluster)) - before) / steps


def large_workload(args: cli.Args, replicas: int = 1) -> Workload:
    if args.rows < 5 * LOAD_BATCH:
        raise cli.UsageError(f"--rows must be at least {5 * LOAD_BATCH}")
    return Workload(rows=fitting_rows(args.rows, copies=2.8 * replicas))


def budget_of(large: Workload) -> int:
    return 2 * GIB * large.rows // 30_000_000


@contextmanager
def loaded(large: Workload, replicas: int = 1) -> Iterator[es.LocalCluster]:
    """A smaller table stands for a large one, so it also bypasses the page cache."""
    budget = str(budget_of(large))
    direct = patch.dict(os.environ, EVERSHARD_DIRECT_READS_ABOVE_BYTES=budget)
    with direct, system.local(replicas, server_args=["--memory-budget", budget]) as cluster:
        rates = load(system.create_tables(cluster, large)[0], large.rows)
        fifths = ", ".join(f"{rate / 1e3:.0f}" for rate in rates)
        print(f"load of {large.rows:,} rows: slowest over first fifth {min(rates) / rates[0]:.2f} ({fifths} k rows/s)")
        yield cluster


def in_memory(seconds: float) -> tuple[runner.Result, float]:
    """The step, and the trainer's step, on the standard table."""
    with system.local(1) as cluster:
        (target,) = system.fill(cluster, Workload())
        return system.measure(cluster, Workload(), "step", 1, seconds), trainer_step(target, Workload(), seconds / 2)


def restart_under_load(cluster: es.LocalCluster, workload: Workload, args: cli.Args) -> float:
    system.measure(cluster, workload, "step", 1, args.seconds / 5)
    return system.restart(cluster, workload)


def table(args: cli.Args) -> None:
    large, old_restart = large_workload(args), None
    if args.baseline:
        with patch.dict(os.environ, EVERSHARD_BIN=str(args.baseline.resolve())), loaded(large) as cluster:
            old = system.measure(cluster, large, "step", 1, args.seconds)
            old_cpu, old_restart = new_id_cpu(cluster, large), restart_under_load(cluster, large, args)
            print(
                f"baseline: {old['batches_per_s']:.0f} steps/s, server CPU {old['server_cpu_ms']:.1f} ms per step "
                f"and {old_cpu:.1f} ms with new ids, restart {old_restart:.1f} s"
            )
    small, small_trainer = in_memory(args.seconds / 10)
    with loaded(large) as cluster:
        first_trainer = trainer_step(cluster.table("bench-0"), large, args.seconds / 10)
        cached = cached_share(cluster.dir)
        steps = system.measure(cluster, large, "step", 1, args.seconds)
        print(
            f"first {args.seconds:g} s: {steps['batches_per_s'] / small['batches_per_s']:.2f} of the rate "
            f"in memory ({steps['batches_per_s']:.0f} against {small['batches_per_s']:.0f} steps/s, "
            f"server CPU {steps['server_cpu_ms']:.1f} against {small['server_cpu_ms']:.1f} ms per step)"
        )
        print(f"  page cache: {cached} before, {cached_share(cluster.dir)} after")
        print(
            f"  backlog: {steps['dirty_rows']:,.0f} dirty rows, {steps['unflushed_log_bytes'] / GIB:.1f} GiB of log, "
            f"{steps['compaction_pending_bytes'] / GIB:.1f} GiB to compact; RSS {steps['resident_bytes'] / GIB:.1f} GiB"
        )
        print("  written per pushed byte:", ", ".join(f"{k} {v:.2f}" for k, v in steps["write_amplification"].items()))
        print("  CPU by thread:", ", ".join(f"{k} {v:.0%}" for k, v in steps["thread_shares"].items() if v >= 0.01))
        before = monitor.metrics(cluster).get(COMPACTED, 0)
        trainer = trainer_step(cluster.table("bench-0"), large, args.seconds / 10)
        compacted = monitor.metrics(cluster).get(COMPACTED, 0) - before
        print(
            f"trainer, over its speed in memory ({1e3 * small_trainer:.1f} ms per step): "
            f"{small_trainer / first_trainer:.2f} after the load; {small_trainer / trainer:.2f} after the steps, "
            f"while compaction wrote {compacted / GIB:.1f} GiB"
        )
        print(f"server CPU per step of new ids: {new_id_cpu(cluster, large):.1f} ms")
        restart = restart_under_load(cluster, large, args)
        ratio = f" ({restart / old_restart:.2f} of the baseline's)" if old_restart else ""
        print(f"restart after SIGKILL: {restart:.1f} s{ratio}")
        url, step = f"file://{cluster.dir}/checkpoints", system.operation(cluster, large, "step")
        _, base = runner.timed(lambda: cluster.checkpoint(url, "base"))
        step()
        _, increment = runner.timed(lambda: cluster.checkpoint(url, "increment"))
        print(f"incremental checkpoint over the base: {increment / base:.3f} ({increment:.1f} s against {base:.0f} s)")


def large_files(cluster: es.LocalCluster) -> set[Path]:
    """Those of the first node's stores."""
    found = set()
    for parent, _, names in os.walk(cluster.dir / "node-1/data/replicas"):
        for path in (Path(parent, name) for name in names if name.endswith(".sst")):
            with suppress(FileNotFoundError):
                found |= {path} if path.stat().st_size > 1 << 20 else set()
    return found


def await_cycle(cluster: es.LocalCluster) -> int:
    """Waits until compaction has replaced all present files. Returns the most that the first node's stores took."""
    old, peak, deadline = large_files(cluster), 0, time.monotonic() + CYCLE_SECONDS_MAX
    while old & large_files(cluster):
        if time.monotonic() > deadline:
            raise SystemExit(f"no compaction cycle has ended in {CYCLE_SECONDS_MAX} s: use fewer --rows")
        peak = max(peak, usage.disk_bytes(cluster.dir / "node-1/data/replicas"))
        time.sleep(0.5)
    return peak


def print_calculator_error(large: Workload, replicas: int, reads: float, written: float) -> None:
    """Compares the rows that a shard's leader reads per step, and the bytes that a node flushes and compacts."""
    job = Job(rows=large.rows, tables=1, ranks=1, mode="plain", shards=8, nodes=replicas, replicas=replicas)
    disk = shutil.disk_usage(tempfile.gettempdir()).total
    job = replace(job, memory_gb=budget_of(large) / 1e9, cores=len(os.sched_getaffinity(0)), disk_gb=disk / 1e9)
    cycle_log, cycle_writes = job_model.flush_cycle(job)
    step_log = job.shards * job_model.traffic(job).logged_by_shard * job_model.logged_row_bytes(job)
    for name, computed, measured in (
        ("cold rows", job.shards * job_model.cold_rows(job), reads),
        ("kB flushed and compacted", step_log * cycle_writes / cycle_log / 1e3, written / 1e3),
    ):
        recording.add(f"large {name}", computed / measured)
        print(f"  {name} per step: {measured:.0f}; the calculator has {computed:.0f} ({computed / measured - 1:+.0%})")


def measure_cycle(
    cluster: es.LocalCluster, steps: runner.Timeline, large: Workload, replicas: int, small: runner.Result
) -> None:
    grown: dict[str, float] = {}
    # A merge of the load's files can replace them all, long before half of the store is obsolete.
    while slices.written(grown, "flush") < 0.9 * replicas * large.live_bytes:
        pids, start, before = monitor.pids(cluster), time.monotonic(), monitor.metrics(cluster)
        cpu, peak = usage.cpu_seconds(pids), await_cycle(cluster)
        cpu, end = usage.cpu_seconds(pids) - cpu, time.monotonic()
        grown = {name: value - before.get(name, 0.0) for name, value in monitor.metrics(cluster).items()}
    rate = steps.rate(start, end)
    count = rate * (end - start)
    cpu_ms, stored = 1e3 * cpu / count, slices.written(grown, "flush", "compaction")
    recording.add("large rate", rate / small["batches_per_s"])
    recording.add("large cpu", cpu_ms / small["server_cpu_ms"])
    recording.add("large written", stored / slices.written(grown, "log"))
    recording.add("large peak", peak / large.live_bytes)
    print(
        f"R={replicas}, a whole cycle of {end - start:.0f} s: {rate / small['batches_per_s']:.2f} of the rate in "
        f"memory ({rate:.0f} against {small['batches_per_s']:.0f} steps/s), and "
        f"{cpu_ms / small['server_cpu_ms']:.1f} times the server CPU ({cpu_ms:.1f} ms per step)"
    )
    print(f"  flushed and compacted per logged byte: {stored / slices.written(grown, 'log'):.2f}")
    print(f"  peak disk over live rows: {peak / large.live_bytes:.2f}")
    print_calculator_error(large, replicas, grown["pull_cold_rows_total"] / count, stored / count / replicas)


def cycle(args: cli.Args) -> None:
    for replicas in args.replicas:
        large = large_workload(args, replicas)
        with system.local(replicas) as cluster:
            system.fill(cluster, Workload())
            small = system.measure(cluster, Workload(), "step", 1, args.seconds / 10)
        with loaded(large, replicas) as cluster:
            with runner.running(partial(system.client, cluster.endpoints, large, "step")) as steps:
                for _ in range(args.cycles):
                    measure_cycle(cluster, steps, large, replicas, small)
            seconds = system.restart(cluster, large)
            recording.add("large restart", seconds)
            print(f"restart after SIGKILL: {seconds:.1f} s")


@contextmanager
def pusher(target: es.Table, rows: int, _rank: int) -> Iterator[runner.Operation]:
    random, gradients = np.random.default_rng(), values(4096, target.dim)
    yield lambda: target.push(random.integers(0, rows, 4096), next(gradients))


def under_load(nodes: int, rows: int, *commands: str) -> None:
    """Times each `evershardctl` command on a one-shard cluster with a spare node."""
    with system.local(nodes, 1, server_args=["--auto-balance=false", "--split-above-bytes=0"]) as cluster:
        (target,) = system.create_tables(cluster, Workload())
        load(target, rows)
        cluster.add_node()
        with runner.running(partial(pusher, target, rows), 2) as pushes:
            for command in commands:
                before, start = pushes.rate(*runner.idle(10)), time.monotonic()
                _, seconds = runner.timed(partial(monitor.ctl, cluster, *command.split()))
                during = pushes.rate(start, start + seconds)
                print(
                    f"{command} of {rows * ROW_BYTES / GIB:.1f} GiB: {seconds:.0f} s, "
                    f"{during / before:.2f} of the push rate ({during:.0f} against {before:.0f} per s), "
                    f"longest gap {pushes.longest_ms(start, start + seconds) / 1e3:.1f} s"
                )


def move(_args: cli.Args) -> None:
    under_load(3, fitting_rows(5_000_000, copies=12), "shard move 0 --to 4")


def reshape(_args: cli.Args) -> None:
    under_load(1, fitting_rows(12_000_000, copies=7.5), "shard move 0 --to 2", "shard split 0")


def row_bytes(_args: cli.Args) -> None:
    rows = 1_000_000
    for dtype in ("f32", "bf16"):
        with system.local(1) as cluster:
            load(cluster.create_table("rows", 64, es.Adagrad(lr=0.01, rowwise=True), dtype=dtype), rows)
            monitor.settle(cluster)
            stored = usage.disk_bytes(cluster.dir / "node-1/data/replicas")
            memory = monitor.metrics(cluster)["memory_used_bytes"]
            print(f"bytes per row in {dtype}: {stored / rows:.0f} on disk, {memory / rows:.0f} in memory")


def cpu_per_message() -> tuple[float, float]:
    """Microseconds of server CPU per shard and worker-step, and the steps per second."""
    shards, workload = 64, Workload(rows=100_000, zipf=0)
    with system.local(3, shards) as cluster:
        system.fill(cluster, workload)
        # Long enough for every shard to be flushed.
        result = system.measure(cluster, workload, "step", 32, 64)
    return 1e3 * result["server_cpu_ms"] / shards, result["batches_per_s"]


def workers(args: cli.Args) -> None:
    figures = "{:.0f} us of server CPU per shard and worker, {:.0f} steps/s".format
    for _ in range(args.runs):
        current = cpu_per_message()
        print(f"32 workers on 64 shards: {figures(*current)}")
        if args.baseline:
            with patch.dict(os.environ, EVERSHARD_BIN=str(args.baseline.resolve())):
                old = cpu_per_message()
            print(f"  baseline: {figures(*old)}; current over baseline: CPU {current[0] / old[0]:.2f}")


def options(add: cli.Add) -> None:
    add("--rows", type=cli.count, default=30_000_000, help="rows in cycle and table; the budget scales with them")
    add("--replicas", type=int, nargs="+", choices=[1, 3], default=[1, 3], help="of cycle")
    add("--cycles", type=cli.count, default=2, help="of cycle; in the first, most shards compact early")
    add("--seconds", type=cli.positive, default=300, help="length of the steps in table")
    add("--runs", type=cli.count, default=3, help="runs of workers")
    add("--baseline", type=Path, metavar="PROGRAM", help="also run table and workers on this server")


CASES = {
    "cycle": cycle,
    "table": table,
    "move": move,
    "reshape": reshape,
    "operate": operations.compare,
    "bytes": row_bytes,
    "workers": workers,
}
