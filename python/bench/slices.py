"""Slices of a job that is too large for this machine, each run under its full load.

Without overlap, they use only the API of 0.3.0.
"""

from __future__ import annotations

import inspect
import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from multiprocessing.pool import ThreadPool
from statistics import fmean, median
from typing import Any
from unittest.mock import patch

import job_model
import monitor
import numpy as np
import runner
import system_evershard as system
from cli import UsageError
from job_shape import Job
from popularity import Popularity
from runner import Result
from thread_times import Meter, Used, since
from usage import MIB
from workload import LEARNING_RATE, values

import evershard as es
import evershard.job
from evershard import _evershard

OPTIMIZERS: dict[str, Any] = {
    "sgd": es.SGD(lr=LEARNING_RATE),
    "rowwise-adagrad": es.Adagrad(lr=LEARNING_RATE, rowwise=True),
    "adagrad": es.Adagrad(lr=LEARNING_RATE),
    "adam": es.Adam(lr=LEARNING_RATE),
}
#: Keeps elections and most heartbeats out of a measurement.
SLOW_TIMERS = ["--heartbeat-ms", "300", "--election-min-ms", "3000", "--election-max-ms", "6000"]
NO_FLUSHES = ["--flush-interval-ms", "600000", "--restart-seconds", "3600"]
#: Figures are means over at least so many steps and seconds, after a step that warms up.
STEPS, SECONDS = 3, 4.0
#: The rows that `one_shard` keeps: far more than a CPU's caches.
SHARD_BYTES = 256 * MIB
#: The most that one step of a slice may pull.
STEP_BYTES_MAX = 1024 * MIB
#: Ranks share connections, because each connection has to open every table.
CONNECTIONS = 8
#: The rows of the shard in `flushes`, and its log per second: slow enough for timed flushes to act as on a large one.
FLUSHED_SHARD_BYTES, FLUSHED_LOG_BYTES_PER_S = 24 * MIB, 2.5 * MIB
#: The table of `cold_reads`, and its pulls.
COLD_TABLE_BYTES, COLD_PULLS = 512 * MIB, 100

#: A rank's distinct ids in each table.
Batch = Sequence[np.ndarray]


def require_support(job: Job) -> None:
    """Rejects a job whose slices cannot run here."""
    if job.sums != "f32" and "sums" not in inspect.signature(es.Cluster.job).parameters:
        raise UsageError(f"--job sums={job.sums}: the installed evershard package is too old for it")
    if job.overlaps and not hasattr(_evershard.WorkerHandle, "early_step"):
        raise UsageError("--job overlap=yes: the installed evershard package is too old for it")
    of_rank = job_model.traffic(job).pulled_by_rank * job.row_bytes
    if (most := max(of_rank, of_rank * job.ranks / job.shards, job.batch * job.row_bytes)) > STEP_BYTES_MAX:
        raise UsageError(
            f"--job: one rank or shard uses {most / MIB:.0f} MiB of rows per step, but a slice is limited to "
            f"{STEP_BYTES_MAX // MIB} MiB: use a smaller batch or more shards"
        )


def table_names(job: Job) -> list[str]:
    return [f"bench-{number}" for number in range(job.tables)]


def create_tables(cluster: es.Cluster, job: Job) -> list[es.Table]:
    with ThreadPool(8) as pool:
        return pool.map(lambda name: cluster.create_table(name, job.dim, OPTIMIZERS[job.optimizer]), table_names(job))


def fill(tables: Sequence[es.Table], rows: int, dim: int) -> None:
    """Pushes to the first `rows` ids of each table, in random order."""
    size = max(1, MIB // dim)
    gradients, rng = values(size, dim), np.random.default_rng(0)
    for table in tables:
        for ids in np.split(rng.permutation(rows), range(size, rows, size)):
            table.push(ids, next(gradients)[: len(ids)])


class Rank:
    """The calls of one rank's step."""

    def __init__(self, cluster: es.Cluster, tables: list[es.Table], gradients: np.ndarray, worker: es.Worker | None):
        self.cluster, self.tables, self.gradients, self.worker = cluster, tables, gradients, worker

    def pull(self, batch: Batch) -> None:
        self.cluster.pull_many([(table, ids) for table, ids in zip(self.tables, batch) if len(ids)])

    def items(self, batch: Batch) -> list[tuple]:
        return [(table, ids, self.gradients[: len(ids)]) for table, ids in zip(self.tables, batch) if len(ids)]

    def push(self, batch: Batch) -> None:
        (self.worker or self.cluster).push_many(self.items(batch))

    def tick(self) -> None:
        if self.worker:
            self.worker.tick()

    def step(self, batch: Batch, compute_ms: float = 0.0) -> None:
        self.pull(batch)
        if compute_ms:
            time.sleep(compute_ms / 1e3)
        self.push(batch)
        self.tick()

    @property
    def queue(self) -> Any:
        assert self.worker
        return evershard.job.step_of(self.worker).queue

    def pull_ahead(self, batch: Batch) -> list[Any]:
        """Starts a pull in the background, as a pipeline does."""
        native = self.cluster._unsettled()
        wanted = [(table._in(self.cluster, native), ids.astype(np.uint64)) for table, ids in zip(self.tables, batch)]
        return _evershard.RowsAhead.start([one for one in wanted if len(one[1])], [])


def pull_early(step: Any, ahead: list[Any]) -> None:
    if step is None or step.pull(ahead) is None:
        raise RuntimeError("a pull of a step's result has failed")


def early_step(meter: Meter, ranks: list[Rank], pushed: list[Batch], following: list[Batch]) -> list[Used]:
    """What overlap adds to a step: the announcements, and the early pulls of the next batches."""
    ahead: list[list[Any]] = []
    meter.measure(lambda: ahead.extend(map(Rank.pull_ahead, ranks, following)))
    meter.measure(lambda: list(map(Rank.push, ranks, pushed)))
    steps = [rank.queue.handle.early_step() for rank in ranks]
    announcing = meter.measure(lambda: [step.announce() for step in steps])
    # A shard's first pull makes the sum, which a step without overlap needs too.
    meter.measure(lambda: pull_early(steps[0], ranks[0].pull_ahead([np.arange(1)])))
    pulling = meter.measure(lambda: list(map(pull_early, steps, ahead)))
    meter.measure(lambda: runner.together(lambda rank: ranks[rank].tick(), len(ranks)))
    return [announcing, pulling]


@contextmanager
def joined(endpoints: Sequence[str], job: Job, ranks: Sequence[int], name: str = "bench") -> Iterator[list[Rank]]:
    """These ranks of the job, in this process."""
    gradients, timeout = next(values(job.batch, job.dim)), runner.TIMEOUT_SECONDS
    options: dict[str, Any] = {} if job.sums == "f32" else {"sums": job.sums}
    options |= {"on_dead_worker": "wait"} if job.overlaps else {}
    with ExitStack() as stack:
        clusters = [stack.enter_context(es.connect(endpoints, timeout=timeout)) for _ in ranks[:CONNECTIONS]]
        tables = [list(map(cluster.table, table_names(job))) for cluster in clusters]

        def join(rank: int) -> Rank:
            own = clusters[rank % len(clusters)]
            worker = own.job(name, job.ranks, lease=timeout, **options).worker(rank) if job.is_bsp else None
            return Rank(own, tables[rank % len(clusters)], gradients, worker)

        with ThreadPool(CONNECTIONS) as pool:
            members = pool.map(join, ranks)
        for member in members:
            if member.worker:
                stack.enter_context(member.worker)
        yield members


def means(figures: list[Any]) -> Any:
    """Of numbers, or key by key. Subtracting idle CPU can leave a mean slightly below 0, which becomes 0."""
    if isinstance(figures[0], dict):
        return {key: means([one[key] for one in figures]) for key in figures[0]}
    return round(max(0.0, fmean(figures)), 3)


def mean_step(meter: Meter, step: Callable[[], Result]) -> Result:
    meter.calibrate()
    step()
    steps: list[Result] = []
    end = time.monotonic() + SECONDS
    while len(steps) < STEPS or time.monotonic() < end:
        steps.append(step())
    return means(steps)


def one_rank(job: Job) -> Result:
    """One rank's whole batch, against one node that has all shards."""
    sampler, rows = Popularity.zipf(job.table_rows, job.zipf).sampler(np.random.default_rng(0)), job_model.traffic(job)
    # Every step has the same ids, so that the rows exist after the first.
    pulled = [sampler.rng.permutation(sampler.distinct(job.batch)) for _ in range(job.tables)]
    pushed = [ids[: max(1, round(len(ids) * rows.pushed_by_rank / rows.pulled_by_rank))] for ids in pulled]
    with ExitStack() as stack:
        cluster = stack.enter_context(system.local(1, job.shards, "memory", SLOW_TIMERS + NO_FLUSHES))
        create_tables(cluster, job)
        (rank,) = stack.enter_context(joined(cluster.endpoints, replace(job, ranks=1), [0]))
        rank.step(pulled)
        meter = Meter(cluster)

        def step() -> Result:
            calls = {"pull": lambda: rank.pull(pulled), "push": lambda: rank.push(pushed), "tick": rank.tick}
            used = {name: meter.measure(call) for name, call in calls.items()}
            client = {name: one.client for name, one in used.items()}
            if job.overlaps:
                changed = [ids[: round(len(ids) * rows.changed)] for ids in pulled]
                client["early"] = sum(one.client for one in early_step(meter, [rank], [changed], [pulled]))
            return {"client_ms": client, "server_ms": {name: one.servers() for name, one in used.items()}}

        counts = {"rows_pulled": sum(map(len, pulled)), "rows_pushed": sum(map(len, pushed))}
        return counts | mean_step(meter, step)


def shard_batches(job: Job, kept_rows: int) -> Iterator[tuple[list[Batch], list[Batch]]]:
    """What each rank pulls from one shard in a step, and what it pushes.

    Each step's ids are mapped one to one to random ids below `kept_rows`, so ranks overlap as in the whole job.
    """
    rng, ids = np.random.default_rng(0), Popularity.zipf(job.table_rows, job.zipf)
    samplers = [ids.part(int(rng.integers(job.shards)), job.shards).sampler(rng) for _ in range(job.tables)]
    while True:
        pulled, pushed = [], []
        for sampler in samplers:
            drawn = [sampler.distinct(job.batch) for _ in range(job.ranks)]
            union = np.unique(np.concatenate(drawn))
            rows = rng.choice(max(kept_rows, len(union)), len(union), replace=False)
            pulled.append([rows[np.searchsorted(union, own)] for own in drawn])
            shares = np.array_split(rows, job.ranks)
            # Rotated, so that the same ranks do not get the larger shares of every table.
            first = int(rng.integers(job.ranks))
            pushed.append(shares[first:] + shares[:first] if job.mode == "sharded" else pulled[-1])
        yield list(zip(*pulled)), list(zip(*pushed))


def following_batches(pulled: list[Batch], changed: float, kept_rows: int) -> list[Batch]:
    """Batches of the same sizes, which have this share of their rows in common with the step of `pulled`."""
    rng, tables = np.random.default_rng(0), []
    for table in zip(*pulled):
        used = np.unique(np.concatenate(table))
        unused = np.setdiff1d(np.arange(max(kept_rows, len(used) + max(map(len, table)))), used, assume_unique=True)
        others = [rng.choice(unused, len(ids), replace=False) for ids in table]
        tables.append([np.where(rng.random(len(ids)) < changed, ids, other) for ids, other in zip(table, others)])
    return list(zip(*tables))


def shard_step(
    cluster: es.Cluster, meter: Meter, ranks: list[Rank], pulled: list[Batch], pushed: list[Batch]
) -> Result:
    def tick() -> Used:
        return meter.measure(lambda: runner.together(lambda rank: ranks[rank].tick(), len(ranks)))

    def push_at_once() -> None:
        for pending in [rank.cluster.push_many_async(rank.items(batch)) for rank, batch in zip(ranks, pushed)]:
            pending.wait()

    pull = meter.measure(lambda: list(map(Rank.pull, ranks, pulled)))
    if ranks[0].worker:
        receive = meter.measure(lambda: list(map(Rank.push, ranks, pushed)))
        commit = tick()
        # Ticks cost the job once, not once per shard, so a step without pushes is subtracted.
        ticks = tick()
    else:
        commit = meter.measure(push_at_once)
        receive = ticks = Used(0.0, {})
    (leader,) = monitor.leaders(cluster)

    def per_replica(nodes: list[int]) -> dict[str, float]:
        whole, empty = commit.by_kind(nodes), ticks.by_kind(nodes)
        return {kind: (whole[kind] - empty[kind]) / len(nodes) for kind in whole}

    return {
        "rows_pulled": sum(len(ids) for batch in pulled for ids in batch),
        "rows_pushed": sum(len(ids) for batch in pushed for ids in batch),
        "pull_ms": pull.by_kind(),
        "receive_ms": receive.by_kind(),
        "leader_ms": per_replica([leader]),
        "follower_ms": per_replica([node for node in meter.pids if node != leader]),
        "ticks_ms": ticks.servers(),
    }


def written(metrics: dict[str, float], *parts: str) -> float:
    return sum(metrics.get(f'disk_written_bytes_total{{part="{part}"}}', 0.0) for part in parts)


def one_shard(job: Job) -> Result:
    """One shard with three replicas, under its part of every rank's batch."""
    step_rows = job_model.traffic(job).logged_by_shard / job.tables
    kept_rows = int(min(job.table_rows / job.shards, max(SHARD_BYTES / job.row_bytes / job.tables, step_rows))) + 1
    batches = shard_batches(job, kept_rows)
    with system.local(3, 1, server_args=SLOW_TIMERS + NO_FLUSHES) as cluster:
        fill(create_tables(cluster, job), kept_rows, job.dim)
        with joined(cluster.endpoints, replace(job, ranks=1), [0], "small") as (alone,):
            small_step = median(runner.repeat(lambda: alone.step([np.arange(1)]), 0.5))
        with joined(cluster.endpoints, job, range(job.ranks)) as ranks:
            meter = Meter(cluster)

            def step() -> Result:
                found = shard_step(cluster, meter, ranks, *next(batches))
                if job.overlaps:
                    pulled, pushed = next(batches)
                    following = following_batches(pulled, job_model.traffic(job).changed, kept_rows)
                    used = early_step(meter, ranks, pushed, following)
                    found["early_ms"] = job_model.combined(*((1, one.by_kind()) for one in used))
                return found

            figures = mean_step(meter, step)
    return figures | {"small_step_ms": round(1e3 * small_step, 3)}


def apply_threads(_job: Job) -> Result:
    """How many of a node's eight apply threads work, with 12 replicas on each of eight nodes."""
    flags, ids = [*SLOW_TIMERS, "--apply-threads", "8", "--log-segment-bytes", "4MiB"], np.arange(1 << 16)
    with system.local(8, 32, "memory", flags) as cluster:
        table, gradients = cluster.create_table("bench", 16, OPTIMIZERS["adagrad"]), values(len(ids), 16)
        meter = Meter(cluster)
        before = meter.sample()
        for _ in range(20):
            table.push(ids, next(gradients))
        used = since(before, meter.sample())
        times = [used.each(node, "apply") for node in monitor.nodes(cluster)]
    busy = [sum(ms > max(node) / 10 for ms in node) for node in times]
    return {"threads": 8, "busy": median(busy), "busy_by_node": busy}


def whole_cycles(samples: Sequence[tuple[float, float]]) -> tuple[float, float]:
    """The growth of a node's (logged, flushed) bytes from its first flush to its last. Other windows cut a cycle."""
    ends = [after for before, after in zip(samples, samples[1:]) if after[1] > before[1]]
    return (ends[-1][0] - ends[0][0], ends[-1][1] - ends[0][1]) if ends else (0.0, 0.0)


def flushes(job: Job) -> Result:
    """What a small shard in memory writes per logged byte, with R=3, default settings and uniform ids."""
    rows, rng = max(1, FLUSHED_SHARD_BYTES // job.row_bytes), np.random.default_rng(0)
    batch = min(rows, max(1, 512 * 1024 // (4 * job.dim + job_model.ID_BYTES)))
    push_bytes, gradients = batch * (4 * job.dim + job_model.ID_BYTES), values(batch, job.dim)
    with system.local(3, 1) as cluster:
        (table,) = create_tables(cluster, replace(job, tables=1))
        fill([table], rows, job.dim)
        samples: dict[int, list[tuple[float, float]]] = {node: [] for node in monitor.nodes(cluster)}
        meter = Meter(cluster)
        before, start = meter.sample(), time.monotonic()
        for number in range(10 * FLUSHED_SHARD_BYTES // push_bytes):
            time.sleep(max(0.0, start + number * push_bytes / FLUSHED_LOG_BYTES_PER_S - time.monotonic()))
            table.push(rng.choice(rows, batch, replace=False), next(gradients))
            if number % 3 == 0:
                for node, own in samples.items():
                    metrics = monitor.parse_metrics(monitor.metrics_page(cluster.endpoints[node - 1]))
                    own.append((written(metrics, "log"), written(metrics, "flush", "compaction")))
                if all(whole_cycles(own)[0] >= 3 * FLUSHED_SHARD_BYTES for own in samples.values()):
                    break
        used = since(before, meter.sample())
    logged, flushed = np.sum([whole_cycles(own) for own in samples.values()], axis=0)
    if not logged:
        raise RuntimeError("the shard was not flushed twice while it logged ten times its rows")
    cpu = sum(sum(used.each(node, "flush")) for node in samples)
    return {
        "written_per_logged_byte": round(flushed / logged, 3),
        "logged_over_rows": round(logged / len(samples) / FLUSHED_SHARD_BYTES, 2),
        "cpu_ms_per_mb": round(cpu * 1e6 / sum(own[-1][1] - own[0][1] for own in samples.values()), 3),
    }


def cold_reads(job: Job) -> Result:
    """What a pull pays for each row that is not in memory, with 1 in 16 of a table's rows there."""
    rows, rng = COLD_TABLE_BYTES // job.row_bytes, np.random.default_rng(0)
    budget, batch = str(COLD_TABLE_BYTES // 16), max(1, min(4096, rows // 128))
    direct = patch.dict(os.environ, EVERSHARD_DIRECT_READS_ABOVE_BYTES=budget)
    with direct, system.local(1, 1, server_args=["--memory-budget", budget]) as cluster:
        (table,) = create_tables(cluster, replace(job, tables=1))
        fill([table], rows, job.dim)
        monitor.settle(cluster)
        meter, counted = Meter(cluster), monitor.metrics(cluster).get("pull_cold_rows_total", 0.0)
        batches = [rng.choice(rows, batch, replace=False) for _ in range(COLD_PULLS)]
        seconds: list[float] = []

        def pull(wanted: list[np.ndarray]) -> Used:
            return meter.measure(lambda: seconds.extend(runner.timed(partial(table.pull, ids))[1] for ids in wanted))

        cold, warm = pull(batches).by_kind(), pull(batches[-1:] * COLD_PULLS).by_kind()
        read = monitor.metrics(cluster)["pull_cold_rows_total"] - counted
    return {
        "us_per_row": {kind: round(max(0.0, cold[kind] - warm[kind]) * 1e3 / read, 3) for kind in cold},
        "reads_per_s": round(read / max(sum(seconds[:COLD_PULLS]) - sum(seconds[COLD_PULLS:]), 1e-6)),
    }


def resends(_job: Job) -> Result:
    """How often a plain push is sent when 128 clients push 256 KiB to one shard at once: four times its bound."""
    clients, rounds, ids = 128, 3, np.arange(1024)
    gradients = next(values(len(ids), 64))
    with system.local(3, 1, server_args=SLOW_TIMERS) as cluster, ExitStack() as stack:
        cluster.create_table("bench", 64, OPTIMIZERS["adagrad"])
        own = [es.connect(cluster.endpoints, timeout=runner.TIMEOUT_SECONDS) for _ in range(clients)]
        tables = [stack.enter_context(connection).table("bench") for connection in own]

        def received() -> float:
            return monitor.metrics(cluster).get("push_bytes_total", 0.0)

        # Pushes in turn are sent once, and give the size of a round.
        start = received()
        for table in tables:
            table.push(ids, gradients)
        in_turn = received() - start
        for _ in range(rounds):
            for pending in [table.push_async(ids, gradients) for table in tables]:
                pending.wait()
        return {"clients": clients, "times_sent": round((received() - start - in_turn) / rounds / in_turn, 3)}


ALL = {
    run.__name__.replace("_", "-"): run for run in (one_rank, one_shard, apply_threads, flushes, cold_reads, resends)
}
