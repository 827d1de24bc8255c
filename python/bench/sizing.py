"""The cases of `make bench-scale` that size a job: its slices, the calculation, and the check against a real job."""

from __future__ import annotations

import itertools
import json
import os
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Executor, ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from shutil import disk_usage

import cli
import job_model
import monitor
import numpy as np
import report
import runner
import slices
import system_evershard as system
from job_model import Costs, Estimate, slowest
from job_shape import Job, words_of
from popularity import Popularity
from runner import Result
from usage import MIB

#: The default job of `check`.
SMALL_JOB = Job(rows=1_000_000, tables=8, ranks=4, mode="bsp", shards=6, nodes=3)
#: A rank of `check` draws so many batches in advance, so that drawing does not count as a step's work.
BATCHES = 128


def text_of(figure: object) -> str:
    if isinstance(figure, dict):
        return "(" + ", ".join(f"{key} {text_of(value)}" for key, value in figure.items()) + ")"
    return f"{figure:.2f}" if isinstance(figure, float) else str(figure)


def record(args: cli.Args, case: str, job: Job, figures: Result) -> None:
    line = {"case": case, "job": asdict(job), **figures}
    if args.json == Path("-"):
        print(json.dumps(line))
    else:
        report.append_json(args.json, line)


def require_writable(args: cli.Args) -> None:
    try:
        if args.json not in (None, Path("-")):
            args.json.open("a").close()
    except OSError as error:
        raise cli.UsageError(f"--json {args.json}: {error.strerror}") from None


def run_slices(names: Sequence[str], job: Job, args: cli.Args) -> dict[str, Result]:
    slices.require_support(job)
    require_writable(args)
    results = {}
    for name in names:
        results[name] = figures = slices.ALL[name](job)
        print(f"{name}: {text_of(figures)[1:-1]}")
        record(args, name, job, figures)
    return results


def cost_slices(job: Job) -> list[str]:
    """The slices that give the calculation's costs."""
    return ["one-rank", "one-shard", "flushes", *["cold-reads"] * (job_model.resident_share(job) < 1)]


def costs_of(results: dict[str, Result]) -> Costs:
    def cost(figure: object) -> float:
        if not isinstance(figure, (int, float)) or not 0 <= figure < float("inf"):
            raise ValueError(f"{figure!r} is not a time")
        return figure

    rank, shard = results["one-rank"]["client_ms"], results["one-shard"]
    pull, receive, leader, follower = (
        {kind: cost(shard[f"{part}_ms"][kind]) for kind in job_model.THREAD_KINDS}
        for part in ("pull", "receive", "leader", "follower")
    )
    return Costs(
        rank_pull=cost(rank["pull"]),
        rank_push=cost(rank["push"]),
        rank_tick=cost(rank["tick"]),
        pull=pull,
        receive=receive,
        leader=leader,
        follower=follower,
        ticks=cost(shard["ticks_ms"]),
        small_step=cost(shard["small_step_ms"]),
        flush_per_mb=cost(results["flushes"]["cpu_ms_per_mb"]),
        rank_early=cost(rank.get("early", 0)),
        early={kind: cost(ms) for kind, ms in shard.get("early_ms", {}).items()},
        cold_row={kind: cost(us) / 1e3 for kind, us in results.get("cold-reads", {}).get("us_per_row", {}).items()},
    )


def saved_costs(path: Path, job: Job) -> Costs:
    """From the last slices in the file that ran under this job's load. Those with overlap also serve without it."""
    load = job.load() | ({"overlap": job.overlap} if job.overlaps else {})

    def fits(line: Result) -> bool:
        keys = ["dim", "optimizer"] if line["case"] in ("flushes", "cold-reads") else list(load)
        return all(line["job"].get(key) == load[key] for key in keys)

    try:
        lines = [json.loads(line) for line in path.read_text("utf-8-sig").splitlines() if line.strip()]
        results = {line["case"]: line for line in lines if fits(line)}
        if missing := [name for name in cost_slices(job) if name not in results]:
            raise cli.UsageError(
                f"--from-json {path} has no {missing[0]} slice for {words_of(load)}: "
                "measure it with --json instead"
            )
        return costs_of(results)
    except OSError as error:
        raise cli.UsageError(f"--from-json {path}: {error.strerror}") from None
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise cli.UsageError(f"--from-json {path} is not a file that --json wrote: {error!r}") from None


def costs_for(job: Job, args: cli.Args) -> Costs:
    require_writable(args)
    return saved_costs(args.from_json, job) if args.from_json else costs_of(run_slices(cost_slices(job), job, args))


def describe(job: Job, estimate: Estimate) -> str:
    def ranked(limits: job_model.Limits) -> str:
        order = sorted(limits, key=limits.__getitem__, reverse=True)[:3]
        return ", ".join(f"{name} {limits[name]:.1f}" for name in order if limits[name] or name == order[0])

    def gb(size: float) -> str:
        return f"{size / 1e9:.1f} GB"

    disk = estimate.stores + estimate.log
    lines = [f"job: {words_of(asdict(job))}", f"{'Computed phase':<21}{'ms':>8}  Slowest resources, ms"]
    lines += [f"{name:<21}{max(limits.values()):8.1f}  {ranked(limits)}" for name, limits in estimate.phases.items()]
    lines += [
        f"{'All phases':<21}{estimate.phases_ms:8.1f}",
        f"{'All work and flushes':<21}{max(estimate.totals.values()):8.1f}  {ranked(estimate.totals)}",
        f"step: {estimate.step_ms:.1f} ms, with {job.compute_ms:g} ms of computation and no exchange between ranks",
        f"bottleneck: {estimate.bottleneck}",
        f"shards: {job_model.recommended_shards(job)} recommended; these figures are for {job.shards}",
        f"writes per node and step: {estimate.log_per_step / 1e6:.1f} MB of log, "
        f"{estimate.flushes_per_step / 1e6:.1f} MB of flushes and compaction",
        f"memory per node: {gb(estimate.memory)} with a memory_budget of {gb(estimate.rows)}, "
        f"or {gb(estimate.memory_for_default_budget)} with the default budget",
        f"disk per node: up to {gb(disk)}: {gb(estimate.stores)} of stores and {gb(estimate.log)} of log",
    ]
    for name, limits in zip(("full checkpoint", "restore"), job_model.backup_seconds(job)):
        lines.append(f"{name}: {max(limits.values()):,.0f} s or more, limited by {slowest(limits)}")
    if estimate.reads_per_step:
        lines.append(
            f"cold rows: memory holds {job_model.resident_share(job):.1%} of the rows, "
            f"and a node reads {estimate.reads_per_step:,.0f} per step"
        )
        indexes, stored = job_model.index_bytes(job), job_model.COLD_STORE_MEAN * job.rows * job.row_bytes
        lines += [
            f"filters and indexes: up to {gb(indexes)} of that memory; a restart reads {gb(indexes / 2)} of them",
            f"scans: a scrub of all shards takes {stored / job_model.SCRUB_BYTES_PER_S / 3600:.1f} h, and eviction "
            f"{job.rows / job.nodes / job_model.EVICTION_ROWS_PER_S / 60:.1f} min or more for all rows",
        ]
    if estimate.behind:
        lines.append(
            f"overlap: a step waits for {estimate.waited_ms:.1f} ms, and computation can hide "
            f"{estimate.behind_ms:.1f} ms ({', '.join(estimate.behind)})"
        )
    if disk > job.disk_gb * 1e9:
        lines.append(f"warning: that exceeds disk_gb={job.disk_gb:g}: use larger disks or more nodes")
    return "\n".join(lines)


def figures_of(estimate: Estimate) -> Result:
    phases = {name: {"ms": max(limits.values()), "limit": slowest(limits)} for name, limits in estimate.phases.items()}
    times = {"step_ms": estimate.step_ms, "waited_ms": estimate.waited_ms, "behind_ms": estimate.behind_ms}
    return {**times, "bottleneck": estimate.bottleneck, "by_phase": phases, **asdict(estimate)}


def size(args: cli.Args) -> None:
    job = Job().changed(args.job)
    estimate = job_model.estimate(job, costs_for(job, args))
    print(describe(job, estimate))
    checkpoint, restore = (max(limits.values()) for limits in job_model.backup_seconds(job))
    more = {"checkpoint_s": checkpoint, "restore_s": restore, "recommended_shards": job_model.recommended_shards(job)}
    record(args, "size", job, figures_of(estimate) | more)


def disk_rate() -> float:
    """MB/s at which the disk of local clusters overwrites and syncs, as it does for a log."""
    block, blocks = os.urandom(4 * MIB), 32
    with tempfile.TemporaryFile(buffering=0) as file:

        def write() -> None:
            file.seek(0)
            for _ in range(blocks):
                file.write(block)
                os.fdatasync(file.fileno())

        write()
        return blocks * len(block) / 1e6 / runner.timed(write)[1]


def overlapped_steps(own: slices.Rank, batches: Iterator[slices.Batch], job: Job, reader: Executor) -> Iterator[None]:
    """The calls of `est.pipeline(overlap=True)`, in its order."""

    def pull_after(committed: Callable[[], bool], batch: slices.Batch) -> list:
        committed()
        return own.pull_ahead(batch)

    queue, batch = own.queue, next(batches)
    queue.overlap(True, True)
    own.tick()  # The first tick waits for its commit.
    for following in batches:
        ahead = reader.submit(pull_after, queue.marker(threading.Event()), following)
        time.sleep(job.compute_ms / 1e3)
        own.push(batch)
        own.tick()
        slices.pull_early(queue.early_step, ahead.result(runner.TIMEOUT_SECONDS))
        queue.release_commit()
        batch = following
        yield


@contextmanager
def training_rank(endpoints: Sequence[str], job: Job, rank: int) -> Iterator[runner.Operation]:
    sampler = Popularity.zipf(job.table_rows, job.zipf).sampler(np.random.default_rng(rank))
    drawn = [[sampler.rng.permutation(sampler.distinct(job.batch)) for _ in range(job.tables)] for _ in range(BATCHES)]
    batches = itertools.cycle(drawn)
    with slices.joined(endpoints, job, [rank]) as (own,), ThreadPoolExecutor(1) as reader:
        if job.overlaps:
            yield overlapped_steps(own, batches, job, reader).__next__
        else:
            yield lambda: own.step(next(batches), job.compute_ms)


def require_fit(job: Job, words: Sequence[str]) -> None:
    """Rejects a job that `check` cannot run here."""
    for word in words:
        if word.startswith(("cores", "disk_", "network_", "rank_", "rtt_")):
            raise cli.UsageError(f"--job {word}: check runs on this machine's hardware; use size for other hardware")
    if job.memory_gb:
        raise cli.UsageError("--job memory_gb: check is too short for a compaction cycle; use make bench-large")
    if job.mode == "sharded":
        raise cli.UsageError("--job mode=sharded: the ranks of check exchange no gradients; use bsp or plain")
    if job.replicas != min(3, job.nodes):
        raise cli.UsageError(f"--job replicas={job.replicas}: {job.nodes} local nodes have {min(3, job.nodes)}")
    of_rank = 64 * MIB + BATCHES * job.tables * job.batch * job_model.ID_BYTES
    needed = job.rows * job.row_bytes * job.replicas + job.nodes * 256 * MIB + job.ranks * of_rank
    if needed > (allowed := os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2):
        raise cli.UsageError(
            f"--job: check would need {needed / 1e9:.1f} GB of memory, but may use {allowed / 1e9:.1f} GB, "
            "half of this machine's: use fewer rows, ranks or nodes"
        )


def check(args: cli.Args) -> None:
    job = SMALL_JOB.changed(args.job)
    require_fit(job, args.job)
    costs, disk_gb = costs_for(job, args), disk_usage(tempfile.gettempdir()).total / 1e9
    job = replace(job, cores=len(os.sched_getaffinity(0)), disk_gb=round(disk_gb), disk_mb_per_s=round(disk_rate()))
    # The calculation is complete before the job starts.
    estimate = job_model.estimate(job, costs, is_shared=True)
    print(describe(job, estimate))
    flags = ["--restart-seconds", str(job.restart_seconds)] if job.restart_seconds else []
    with system.local(job.nodes, job.shards, server_args=flags) as cluster:
        slices.fill(slices.create_tables(cluster, job), job.table_rows, job.dim)
        time.sleep(1)  # The followers apply the last rows.
        ranks = partial(training_rank, cluster.endpoints, job)
        run = runner.measure(ranks, monitor.pids(cluster), job.ranks, args.job_seconds)
        if job.overlaps:
            early = monitor.metrics(cluster).get("early_pulls_total", 0.0)
            print(f"check: shards answered {early:.0f} pulls before their step had committed")
    measured, cpu = 1e3 * job.ranks / run["batches_per_s"], job.ranks * (run["server_cpu_ms"] + run["client_cpu_ms"])
    error, computed_cpu = estimate.step_ms / measured - 1, estimate.totals["shared cores"] * job.cores
    print(f"check: CPU per step: computed {computed_cpu:.1f} ms, measured {cpu:.1f} ms")
    print(f"check: mean step: computed {estimate.step_ms:.1f} ms, measured {measured:.1f} ms, error {error:+.0%}")
    outcome = {"measured_ms": measured, "error": error, "cpu_ms": computed_cpu, "measured_cpu_ms": cpu}
    record(args, "check", job, figures_of(estimate) | outcome)


def slice_case(names: Sequence[str]) -> Callable[[cli.Args], object]:
    return lambda args: run_slices(names, Job().changed(args.job), args)


def options(add: cli.Add) -> None:
    add("--job", nargs="+", action="extend", default=[], metavar="KEY=VALUE", help="the shape of the job to size")
    add("--job-seconds", type=cli.positive, default=40, help="length of the real job in check")
    add("--json", type=Path, metavar="FILE", help="append the results of the sizing cases as JSON lines; - prints them")
    add("--from-json", type=Path, metavar="FILE", help="take the slices of size and check from a file of --json")


CASES = {name: slice_case([name]) for name in slices.ALL}
CASES |= {"slices": slice_case(list(slices.ALL)), "size": size, "check": check}
