"""A soak test of many tiny BSP steps, which fails if the servers or a client use more and more of anything.

In each round of 1,000 steps, the job's schedule makes a checkpoint and deletes an old one. An extra worker joins, is
killed, is restarted and leaves. The other workers and the servers live throughout, and are sampled after each round.
Slopes are fitted to the last two thirds of the samples.

Exit code: 0 if nothing grows, 1 on growth or an error, 3 if the run is too short to judge.
"""

from __future__ import annotations

import csv
import itertools
import math
import multiprocessing
import os
import sys
import tempfile
import time
from collections.abc import Generator
from contextlib import ExitStack, closing
from pathlib import Path

import cli
import monitor
import numpy as np
import slopes
import usage
from ageing_workers import BATCHES, DIM, TABLE, Step, Training, started, tiny_step, train
from slopes import Tolerance, Trend
from usage import MIB

import evershard as es

ROUND_STEPS = 1000
#: Of the extra worker, before its restart and after it.
EXTRA_STEPS = 5
KEPT_CHECKPOINTS = 3
#: The buffers are small and killed workers are forgotten soon, so that all reach their bounds in the warm-up.
#: The timers are slow, so that a busy machine causes no elections.
SETTINGS = """
log_segment_bytes = "1MiB"
log_cache_bytes = "1MiB"
log_retain_bytes = "64KiB"
session_lease_seconds = 20
heartbeat_ms = 100
election_min_ms = 600
election_max_ms = 1200
disk_stall_ms = 8000
"""
#: The least that the warm-up must have.
WARM_UP = {"seconds": 30, "logged bytes": 4 * MIB, "checkpoints": 2 * KEPT_CHECKPOINTS}
FLAT, GROWS, TOO_SHORT = 0, 1, 3

#: "steps", the keys of WARM_UP, and one key "OWNER: RESOURCE" for each series.
Sample = dict[str, float]


def options(add: cli.Add) -> None:
    add("--steps", type=cli.count, default=300_000, help="rounded up to whole rounds (default: 300000)")
    add("--minutes", type=cli.positive, default=math.inf, help="end after this long, even with steps left")
    add("--nodes", type=cli.count, default=3, help="servers (default: 3)")
    add("--shards", type=cli.count, default=2, help="shards (default: 2)")
    add("--workers", type=cli.count, default=2, help="workers that live throughout (default: 2)")
    add("--durability", choices=["memory", "fsync"], default="memory", help="of the log (default: memory)")
    add("--out", type=Path, default="chaos-report/ageing.csv", help="file for the samples (default: %(default)s)")


def tolerance(series: str, shards: int) -> Tolerance:
    owner, resource = series.split(": ")
    is_server = owner.startswith("server")
    return {
        "heap bytes": Tolerance(MIB),
        "resident bytes": Tolerance(8 * MIB if is_server else 2 * MIB),
        "CPU microseconds per step": Tolerance(share=0.5),
        # A store keeps up to 24 runs open before it merges them.
        "descriptors": Tolerance(8 + is_server * 24 * shards),
        "threads": Tolerance(8),
        # A store's manifest grows to 4 MiB before RocksDB replaces it.
        "disk bytes": Tolerance(4 * MIB * (1 + shards) if is_server else MIB / 4 * shards),
    }[resource]


def sample_cluster(cluster: es.LocalCluster, target: Path) -> Sample:
    nodes = [monitor.parse_metrics(monitor.metrics_page(endpoint)) for endpoint in cluster.endpoints]
    if any(metrics.get('scheduled_checkpoints_total{result="failed"}') for metrics in nodes):
        raise RuntimeError(f"a scheduled checkpoint failed: {cluster.jobs()}")
    sample = {
        "logged bytes": max(metrics['disk_written_bytes_total{part="log"}'] for metrics in nodes),
        "checkpoints": sum(metrics.get("scheduled_checkpoints_total", 0) for metrics in nodes),
        "target: disk bytes": usage.disk_bytes(target),
    }
    for node, metrics in enumerate(nodes, 1):
        sample[f"server {node}: heap bytes"] = metrics["allocator_used_bytes"] + metrics["memory_used_bytes"]
        sample[f"server {node}: disk bytes"] = usage.disk_bytes(cluster.dir / f"node-{node}" / "data")
    return sample


def sample_process(owner: str, pid: int, cpu_before: float, steps: int) -> Sample:
    return {
        f"{owner}: resident bytes": usage.resident_bytes(pid, "RssAnon"),
        f"{owner}: CPU microseconds per step": round(1e6 * (usage.cpu_seconds([pid]) - cpu_before) / steps),
        f"{owner}: descriptors": len(os.listdir(f"/proc/{pid}/fd")),
        f"{owner}: threads": len(os.listdir(f"/proc/{pid}/task")),
    }


def rounds(args: cli.Args, round_steps: int = ROUND_STEPS, step: Step = tiny_step) -> Generator[Sample]:
    """Trains on a new cluster without end, and yields a sample after each round."""
    with ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="evershard-soak-")))
        config, target = home / "server.toml", home / "checkpoints"
        config.write_text(SETTINGS)
        target.mkdir()
        cluster = es.local(args.nodes, args.shards, durability=args.durability, server_args=[f"--config={config}"])
        stack.enter_context(cluster)
        table = cluster.create_table(TABLE, dim=DIM, optimizer=es.SGD(lr=1.0), initializer=es.Zeros())
        schedule = es.CheckpointEvery(target.as_uri(), steps=round_steps, keep_last=KEPT_CHECKPOINTS)
        training = Training(cluster.endpoints, args.workers + 1, schedule, step)
        workers = [stack.enter_context(started(training, rank)) for rank in range(args.workers)]
        pids = {f"server {node}": cluster.pid(node) for node in range(1, args.nodes + 1)}
        pids |= {f"client {rank}": worker.pid for rank, worker in enumerate(workers)}
        began, expected = time.monotonic(), 0
        for steps in itertools.count(round_steps, round_steps):
            cpu = {pid: usage.cpu_seconds([pid]) for pid in pids.values()}
            with started(training, args.workers) as killed:
                expected += train([*workers, killed], EXTRA_STEPS)
            with started(training, args.workers) as restarted:
                expected += train([*workers, restarted], EXTRA_STEPS)
                restarted.leave()
            expected += train(workers, round_steps - 2 * EXTRA_STEPS)
            if (found := np.sum(table.pull(BATCHES.ravel()), dtype=float)) != expected:
                raise RuntimeError(f"after {steps} steps the table sums to {found}, not {expected}")
            sample = {"steps": steps, "seconds": round(time.monotonic() - began, 2), **sample_cluster(cluster, target)}
            for owner, pid in pids.items():
                sample |= sample_process(owner, pid, cpu[pid], round_steps)
            yield sample


def trends(samples: list[Sample], shards: int) -> dict[str, Trend]:
    steps = [sample["steps"] for sample in samples]
    names = sorted(name for name in samples[0] if ": " in name and len(samples) > 1)
    return {name: slopes.fit(steps, [sample[name] for sample in samples], tolerance(name, shards)) for name in names}


def judge(samples: list[Sample], shards: int) -> tuple[int, str]:
    """The exit code and the verdict."""
    first = slopes.warm_up(len(samples))
    if (fitted := len(samples) - first) < slopes.SAMPLES_MIN:
        return TOO_SHORT, f"too short to judge: {fitted} rounds follow the warm-up, and {slopes.SAMPLES_MIN} must"
    for name, least in WARM_UP.items():
        if samples[first][name] < least:
            return TOO_SHORT, f"too short to judge: the warm-up had {samples[first][name]:,.0f} of {least:,} {name}"
    growing = [name for name, trend in trends(samples, shards).items() if trend.grows]
    return (GROWS, f"growth in {'; '.join(growing)}") if growing else (FLAT, "no growth above the limits")


def run(args: cli.Args) -> None:
    multiprocessing.set_forkserver_preload(["evershard"])
    samples: list[Sample] = []
    args.out.parent.mkdir(parents=True, exist_ok=True)
    with args.out.open("w", buffering=1, newline="") as file, closing(rounds(args)) as running:
        for sample in running:
            csv.writer(file).writerows([sample.values()] if samples else [sample.keys(), sample.values()])
            samples.append(sample)
            is_last = sample["steps"] >= args.steps or sample["seconds"] >= 60 * args.minutes
            if is_last or len(samples) % 20 == 0:
                print("{steps:,} steps and {checkpoints:.0f} checkpoints in {seconds:.0f} s".format_map(sample))
            if is_last:
                break
    print(f"\n{'after the warm-up':40}{'median':>14}{'growth per step':>18}{'limit':>12}")
    for name, trend in trends(samples, args.shards).items():
        print(f"{name:40}{trend.median:14,.0f}{trend.per_step:18.4g}{trend.limit:12.4g}")
    code, verdict = judge(samples, args.shards)
    print(f"\n{verdict} (samples: {args.out})")
    sys.exit(code)
