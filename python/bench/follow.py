"""What a long chain of checkpoints costs, and how soon a following cluster shows a push: `make bench-follow`.

chain  Each checkpoint changes a share of the rows, drawn uniformly. Nothing is pruned, so the growth of the target,
       manifests included, is what it received. The last checkpoint and a base of the same rows are restored in turns.
delay  A BSP worker trains a table whose job has a checkpoint schedule, and `evershardctl checkpoint follow` writes to a
       second cluster. Each step also creates one row. Its delay runs from the end of the step until a pull from the
       copy has that row. Training continues until all measured rows have arrived.

A table's bytes are its weights and Adagrad's accumulators.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import math
import statistics
import subprocess
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import cli
import monitor
import numpy as np
import report
import runner
import system_evershard as system
from workload import Workload, values

import evershard as es
from evershard.local import find_binary

POLL_SECONDS = 0.02
#: A row that has not arrived this long after the measurement has an infinite delay.
DRAIN_SECONDS = 20


def options(add: cli.Add) -> None:
    add("--chain-rows", type=cli.count, default=1_000_000, help="chain: rows of the table")
    add("--checkpoints", type=cli.count, default=200, help="chain: checkpoints after the base")
    add("--share", type=cli.positive, default=0.0005, help="chain: share of the rows that each one changes")
    add("--restores", type=cli.count, default=3, help="chain: restores of each kind")
    add("--rows", type=cli.count, default=1 << 21, help="delay: rows of the table, at 512 bytes each")
    add("--rates", type=cli.positive, nargs="+", default=[20, math.inf], help="delay: limits on the steps per second")
    add("--seconds", type=cli.positive, default=25, help="delay: duration at each rate")
    add("--every", type=cli.count, default=1, help="delay: steps between checkpoints")
    add("--replicas", type=cli.count, default=3, help="delay: nodes of the training cluster; the copy has one")
    add("--shards", type=cli.count, default=8)


def file_bytes(directory: Path) -> int:
    return sum(path.stat().st_size for path in directory.rglob("*") if path.is_file())


def chain(args: cli.Args) -> None:
    if args.share > 1:
        raise cli.UsageError(f"--share is at most 1, not {args.share}")
    workload, random = Workload(rows=args.chain_rows), np.random.default_rng(0)
    changed = math.ceil(args.share * workload.rows)
    # The default rate limit would hide what the chain costs a restore.
    with system.local(1, args.shards, server_args=["--checkpoint-bytes-per-second", "0"]) as cluster:
        (table,), gradients = system.fill(cluster, workload), values(changed, workload.dim)
        targets = {"last": cluster.dir / "chain", "base": cluster.dir / "base"}
        cluster.checkpoint(targets["last"].as_uri(), "first")
        before = file_bytes(targets["last"])
        for number in range(1, args.checkpoints + 1):
            table.push(random.choice(workload.rows, changed, replace=False), next(gradients))
            cluster.checkpoint(targets["last"].as_uri(), "last" if number == args.checkpoints else f"c{number}")
        written = file_bytes(targets["last"]) - before
        cluster.checkpoint(targets["base"].as_uri(), "base", base=True)
        seconds: dict[str, list[float]] = {name: [] for name in targets}
        contents = []
        for _, name in itertools.product(range(args.restores), targets):
            monitor.settle(cluster, 3)
            restored, took = runner.timed(partial(cluster.restore, targets[name].as_uri(), name))
            seconds[name].append(took)
            contents.append(restored["tables"])
    if any(content != contents[0] for content in contents):
        raise RuntimeError(f"the chain and the base restore different rows: {contents}")
    last, base = map(statistics.median, seconds.values())
    print(f"{args.checkpoints} checkpoints of {changed} changed rows; R=1, {args.shards} shards")
    sizes = [f"{size / 2**20:.1f} MiB" for size in (written, workload.live_bytes)]
    lines = [
        ["written, over the table's bytes", *sizes, f"{written / workload.live_bytes:.2f}"],
        ["restore of the last, over a base's", f"{last:.2f} s", f"{base:.2f} s", f"{last / base:.2f}"],
    ]
    print(report.table(["figure", "chain", "compared with", "ratio"], lines))


@contextlib.contextmanager
def follower(copy: es.LocalCluster, url: str) -> Iterator[Path]:
    """Yields the file that gets a line of JSON for each checkpoint that was applied."""
    command = [str(Path(find_binary()).with_name("evershardctl")), "--endpoints", ",".join(copy.endpoints)]
    command += ["--output", "json", "checkpoint", "follow", "--from", url]
    path = copy.dir / "followed"
    with path.open("w") as output, subprocess.Popen(command, stdout=output) as process:
        try:
            yield path
            if process.poll() is not None:
                raise RuntimeError(f"the follower exited with code {process.returncode}")
        finally:
            process.kill()


@contextlib.contextmanager
def trainer(
    job: es.Job, workload: Workload, rate: float, acknowledged: list[tuple[int, float]], rank: int
) -> Iterator[runner.Operation]:
    """Appends the id of each step's new row, with the time at which the step ended."""
    table, ids, gradients = job.cluster.table("bench-0"), workload.ids(), workload.gradients()
    with job.worker(rank) as worker:
        began, new_ids = time.monotonic(), itertools.count(workload.rows + worker.clock)

        def step() -> None:
            time.sleep(max(0, began + len(acknowledged) / rate - time.monotonic()))
            batch = next(ids)
            batch[0] = new = next(new_ids)
            worker.pull(table, batch)
            worker.push_async(table, batch, next(gradients))
            worker.tick()
            acknowledged.append((new, time.monotonic()))

        yield step


def delays(copy: es.Table, acknowledged: list[tuple[int, float]], seconds: float) -> np.ndarray:
    """Of the steps that end within `seconds` from now."""
    end, taken = time.monotonic() + seconds, 0
    pending: dict[int, float] = {}
    found: list[float] = []
    while (now := time.monotonic()) < end + DRAIN_SECONDS:
        new = acknowledged[taken:]
        taken += len(new)
        pending.update((key, at) for key, at in new if at < end)
        if now > end and not pending:
            break
        ids = np.array(list(pending), np.int64)
        arrived = ids[copy.pull(ids, create=False)[1]]
        found += [time.monotonic() - pending.pop(key) for key in arrived.tolist()]
        time.sleep(POLL_SECONDS)
    if not found and not pending:
        raise RuntimeError(f"no step ended in {seconds:g} s; use a longer run")
    return np.array(found + [math.inf] * len(pending))


def delay(args: cli.Args) -> None:
    workload, lines = Workload(rows=args.rows), []
    print(f"{workload}, {workload.live_bytes / 2**20:.0f} MiB; R={args.replicas}, and R=1 for the copy")
    with system.local(args.replicas, args.shards) as cluster, system.local(1, args.shards) as copy:
        (table,), url = system.fill(cluster, workload), (cluster.dir / "checkpoints").as_uri()
        follow_once = partial(monitor.ctl, copy, "checkpoint", "follow", "--from", url, "--once")
        cluster.checkpoint(url, "first")
        print(f"first copy: {follow_once()['seconds']:.1f} s")
        monitor.settle(cluster, 10)
        job = cluster.job("follow", 1, checkpoints=es.CheckpointEvery(url, steps=args.every, keep_last=3))
        for rate in args.rates:
            acknowledged: list[tuple[int, float]] = []
            with follower(copy, url) as log, runner.running(partial(trainer, job, workload, rate, acknowledged)):
                found = delays(copy.table(table.name), acknowledged, args.seconds)
            applied = [json.loads(line)["rows"] for line in log.read_text().splitlines()]
            median, p95, longest = np.percentile(found, [50, 95, 100], method="higher")
            counts = [f"{len(found) / args.seconds:.0f}", str(len(applied)), f"{np.median(applied or [0]):.0f}"]
            lines.append([f"{rate:g}", *counts, f"{p95:.2f}", f"{longest:.2f}", f"{median:.2f}"])
        cluster.checkpoint(url, "last")
        follow_once()
        ids, copied = next(workload.ids()), copy.table(table.name)
        if copied.size() != table.size() or not np.array_equal(copied.pull(ids), table.pull(ids)):
            raise RuntimeError("the copy differs from the table")
    header = ["limit", "steps/s", "checkpoints applied", "median rows in one", "p95 s", "max s", "median s"]
    print(report.table(header, lines))


CASES = {"chain": chain, "delay": delay}
