"""Computes a job's step time, memory and disk space from its shape and from CPU costs. Nothing here measures.

The ranks move in step, so phases follow each other. Within a phase all resources work at once, and the slowest sets its
time. Flushes run beside the phases, and count only if a node's disk or cores cannot do all the work of a step in that
time. Figures per node are for the node with the most shards. Times are in ms.

With overlap, the ranks wait for the push, its sum and an early pull of the changed rows. The commit, and after it the
pull of the next batch, run behind the computation, and count only where they outlast it.

If the rows exceed `memory_gb`, memory keeps the most recently used ones. The others are *cold*: a leader reads them
for the pull, and a follower before it applies the step.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field

from job_shape import Job
from popularity import Popularity

MIB = 1 << 20
ID_BYTES = 8
#: Network round trips of a BSP step and of a plain one, as `make bench-network` measures them.
ROUND_TRIPS = {True: 7.5, False: 3.0}
#: By default, a replicated shard is flushed when its log has this multiple of its rows' bytes,
LOG_OVER_ROWS = 2
#: when its replay would take half of the default `replace_after_seconds`,
LONG_REPLAY_SECONDS = 150
#: or when the node's log fills this share of the disk.
LOG_DISK_SHARE = 1 / 4
#: Otherwise `restart_seconds` governs. Servers measure their replay rate; this is a planning rate.
RESTART_SECONDS, REPLAY_BYTES_PER_S, REPLAY_BYTES_PER_ROW = 10, 320 * MIB, 2048
#: A store is rewritten when 40% of it is obsolete, so a flushed byte causes 1.5 more.
WRITES_PER_FLUSHED_BYTE = 2.5
#: For a shard with cold rows: its log over its rows in memory, and the share of those that may be dirty, by long log.
COLD_LOG_OVER_ROWS, COLD_DIRTY_SHARE = 8, {True: 3 / 4, False: 1 / 2}
#: Its store is compacted when this share is obsolete. With more runs than this, RocksDB merges the newer ones before.
COLD_OBSOLETE_SHARE, COLD_RUNS = 0.52, 80
#: The CPU time in which a replay reads a row.
READ_SECONDS = 15e-6
#: Such a store over its live rows, on average over a compaction cycle and at its peak.
COLD_STORE_MEAN, COLD_STORE_PEAK = 1.6, 2.4
#: RocksDB and the direct reads each hold a file's filter and index. These are both copies.
FILTER_BYTES_PER_ROW, INDEX_BYTES_PER_BLOCK, BLOCK_BYTES = 4, 32, 4096
#: A node's limit for eviction scans, and a planning rate for one scrub.
EVICTION_ROWS_PER_S, SCRUB_BYTES_PER_S = 1e6, 300e6
#: From the restore benchmark of the performance page, per byte of rows. A restore's are those of a namespace,
#: divided by its three replicas.
CHECKPOINT_CPU_SECONDS_PER_GB, RESTORE_CPU_SECONDS_PER_GB, RESTORE_WRITES_PER_BYTE = 8.2, 15.8, 3.2

#: The defaults of `split_above_bytes` and `shards_per_node`.
SPLIT_ABOVE_BYTES, SHARDS_PER_NODE = 6 << 30, 4
SHARDS_MAX = 4096

THREAD_KINDS = ("runtime", "read", "apply", "log")
#: CPU time by kind of server thread.
Cpu = dict[str, float]
#: The time that each resource needs.
Limits = dict[str, float]


@dataclass(frozen=True)
class Costs:
    """CPU time per step, from the slices."""

    #: Of one rank.
    rank_pull: float
    rank_push: float
    rank_tick: float
    #: Of one shard's leader, to serve the pulls and to receive the BSP pushes of all ranks.
    pull: Cpu
    receive: Cpu
    #: Of one replica, to sum, replicate, log and apply. For a plain job, all the work of its pushes.
    leader: Cpu
    follower: Cpu
    #: Of the whole cluster, for the ticks of all ranks.
    ticks: float
    #: The elapsed time of one rank's step with one row: commits and syncs.
    small_step: float
    flush_per_mb: float
    #: With overlap, to announce a step and pull its result: of one rank, and of one shard's leader for all ranks.
    rank_early: float = 0.0
    early: Cpu = field(default_factory=dict)
    #: To read one cold row.
    cold_row: Cpu = field(default_factory=dict)


@dataclass(frozen=True)
class Traffic:
    """Rows per step."""

    pulled_by_rank: float
    pushed_by_rank: float
    logged_by_shard: float
    #: The share of a rank's rows that the step before has changed.
    changed: float


@dataclass(frozen=True)
class Estimate:
    phases: dict[str, Limits]
    #: The time that a whole step's work takes on a resource, flushes included.
    totals: Limits
    #: Rows that a node reads from its disk.
    reads_per_step: float
    #: Bytes per node.
    log_per_step: float
    flushes_per_step: float
    rows: float
    memory: float
    memory_for_default_budget: float
    stores: float
    log: float
    compute_ms: float
    #: The phases that run during the computation.
    behind: tuple[str, ...]

    @property
    def phases_ms(self) -> float:
        return sum(max(limits.values()) for limits in self.phases.values())

    @property
    def behind_ms(self) -> float:
        return sum(max(self.phases[name].values()) for name in self.behind)

    @property
    def waited_ms(self) -> float:
        """What no computation hides."""
        return self.phases_ms - self.behind_ms

    @property
    def step_ms(self) -> float:
        return max(self.waited_ms + max(self.compute_ms, self.behind_ms), *self.totals.values())

    @property
    def bottleneck(self) -> str:
        """The resource that cannot keep up with the phases, or else the one that sets most of their time."""
        if self.step_ms > self.waited_ms + max(self.compute_ms, self.behind_ms):
            return slowest(self.totals)
        hidden = self.behind if self.compute_ms >= self.behind_ms else ()
        shares: Limits = {}
        for limits in (limits for name, limits in self.phases.items() if name not in hidden):
            shares[slowest(limits)] = shares.get(slowest(limits), 0.0) + max(limits.values())
        return slowest(shares)


def slowest(limits: Limits) -> str:
    return max(limits, key=limits.__getitem__)


def traffic(job: Job) -> Traffic:
    ids = Popularity.zipf(job.table_rows, job.zipf)
    own, summed = (job.tables * ids.distinct(ranks * job.batch) for ranks in (1, job.ranks))
    pushed = summed / job.ranks if job.mode == "sharded" else own
    unchanged = job.tables * ids.distinct((job.ranks + 1) * job.batch) - summed
    return Traffic(own, pushed, (summed if job.is_bsp else own * job.ranks) / job.shards, max(0.0, 1 - unchanged / own))


def logged_row_bytes(job: Job) -> int:
    return ID_BYTES + job.dim * (2 if job.sums == "bf16" else 4)


def pool_threads(cores: float) -> int:
    """The default size of a node's pools of apply and read threads."""
    return max(2, int(cores) // 2)


def replicas_per_node(job: Job) -> int:
    return math.ceil(job.shards * job.replicas / job.nodes)


def recommended_shards(job: Job) -> int:
    """The fewest with which all nodes lead equally many, each apply thread has a replica, and no shard is split."""
    for_threads = pool_threads(job.cores) / job.replicas
    for_size = min(SHARDS_PER_NODE, job.rows * job.row_bytes / job.nodes / SPLIT_ABOVE_BYTES)
    return min(job.nodes * math.ceil(max(for_threads, for_size)), SHARDS_MAX)


def index_bytes(job: Job, stored_over_live: float = COLD_STORE_PEAK) -> float:
    """The memory of a node's filters and indexes."""
    per_row = FILTER_BYTES_PER_ROW + INDEX_BYTES_PER_BLOCK * min(1, job.row_bytes / BLOCK_BYTES)
    return stored_over_live * replicas_per_node(job) * job.rows / job.shards * per_row


def backup_seconds(job: Job) -> tuple[Limits, Limits]:
    """Of a full checkpoint and of a restore, with one thread for each replica and a target that keeps up."""
    shard_gb, gb_per_s = job.rows * job.row_bytes / job.shards / 1e9, job.network_gbit / 8
    led, hosted = math.ceil(job.shards / job.nodes), replicas_per_node(job)

    def limits(shards: int, cpu_per_gb: float) -> Limits:
        return {"CPU": shard_gb * cpu_per_gb * max(1, shards / job.cores), "network": shards * shard_gb / gb_per_s}

    writes = {"disk writes": hosted * shard_gb * RESTORE_WRITES_PER_BYTE / (job.disk_mb_per_s / 1e3)}
    cap = {"checkpoint_bytes_per_second": led * shard_gb / (job.checkpoint_mb_per_s / 1e3)}
    return limits(led, CHECKPOINT_CPU_SECONDS_PER_GB) | cap, limits(hosted, RESTORE_CPU_SECONDS_PER_GB) | writes


def resident_share(job: Job) -> float:
    """The share of a replica's rows that are in memory."""
    budget, rows = job.memory_gb * 1e9, replicas_per_node(job) * job.rows / job.shards
    if not budget or budget >= rows * job.row_bytes:
        return 1.0
    charged = max(0.0, index_bytes(job, COLD_STORE_MEAN) - max(budget / 8, 64 * MIB))
    return (budget - min(charged, budget / 2)) / (rows * job.row_bytes)


def cold_rows(job: Job) -> float:
    """The rows that a replica reads from its disk per step."""
    if (share := resident_share(job)) == 1:
        return 0.0
    ids = Popularity.zipf(job.table_rows, job.zipf)
    return job.tables * ids.misses(job.ranks * job.batch, share * job.table_rows) / job.shards


def flush_cycle(job: Job) -> tuple[float, float]:
    """The bytes that a replica logs from one flush to the next, and those that it flushes and compacts for them."""
    ids, hosted = Popularity.zipf(job.table_rows, job.zipf), replicas_per_node(job)
    shard_bytes = job.rows / job.shards * job.row_bytes
    step_bytes = traffic(job).logged_by_shard * logged_row_bytes(job)

    is_long, share = job.replicas >= 3 and not job.restart_seconds, resident_share(job)

    def dirty_rows(log: float) -> float:
        return job.tables * ids.distinct(log / step_bytes * job.ranks * job.batch) / job.shards

    def replay_bytes(log: float) -> float:
        """The time of a replay, as the bytes that it could replay meanwhile."""
        if share == 1:
            return log + (0 if is_long else REPLAY_BYTES_PER_ROW * dirty_rows(log))
        rows = max(dirty_rows(log), log / step_bytes * reads)
        work = log + rows * (REPLAY_BYTES_PER_ROW + READ_SECONDS * REPLAY_BYTES_PER_S)
        return max(work, rows * pool_threads(job.cores) / job.disk_reads_per_s * REPLAY_BYTES_PER_S)

    seconds, reads = LONG_REPLAY_SECONDS if is_long else job.restart_seconds or RESTART_SECONDS, cold_rows(job)
    allowed = seconds * REPLAY_BYTES_PER_S * min(1, pool_threads(job.cores) / hosted)
    low, log = 0.0, min(allowed, LOG_DISK_SHARE * job.disk_gb * 1e9 / hosted)
    if is_long:
        log = min(log, (LOG_OVER_ROWS if share == 1 else COLD_LOG_OVER_ROWS * share) * shard_bytes)
    for _ in range(40):
        middle = (low + log) / 2
        low, log = (middle, log) if replay_bytes(middle) < allowed else (low, middle)
    if share == 1:
        return log, min(shard_bytes, WRITES_PER_FLUSHED_BYTE * dirty_rows(log) * job.row_bytes)

    # Per table. Once the dirty rows fill their share of memory, each further one makes another spill.
    draws, kept = log / step_bytes * job.ranks * job.batch, COLD_DIRTY_SHARE[is_long] * share * job.table_rows
    run = min(ids.distinct(draws), kept)
    spilled = max(0.0, draws - ids.draws_for(kept)) * ids.misses(1, kept)
    obsolete = COLD_OBSOLETE_SHARE / (1 - COLD_OBSOLETE_SHARE)
    merged = max(0.0, 1 - COLD_RUNS * run / (obsolete * job.table_rows))
    return log, (run + spilled) * job.tables / job.shards * job.row_bytes * (1 + 1 / obsolete + merged)


def combined(*terms: tuple[float, Cpu]) -> Cpu:
    """The sum of multiples of CPU times."""
    kinds = dict.fromkeys(kind for _, cpu in terms for kind in cpu)
    return {kind: sum(count * cpu.get(kind, 0.0) for count, cpu in terms) for kind in kinds}


@dataclass(frozen=True)
class Hardware:
    """Converts work to time. With `is_shared`, all nodes and ranks run on one machine with the job's cores and disk."""

    job: Job
    is_shared: bool

    def cpu(self, node: Cpu, rank: float = 0.0) -> Limits:
        job = self.job
        cores = job.cores / job.nodes if self.is_shared else job.cores
        pool = pool_threads(cores)
        threads = {"runtime": max(1, int(cores) // 2), "read": pool, "apply": pool, "log": 1}
        limits = {f"{kind} thread{'s' * (kind != 'log')}": node.get(kind, 0.0) / threads[kind] for kind in threads}
        if self.is_shared:
            limits["shared cores"] = (job.nodes * sum(node.values()) + job.ranks * rank) / job.cores
        else:
            limits["node's cores"] = sum(node.values()) / cores
        return {**limits, "rank's CPU": rank}

    def network(self, node_bytes: float, rank_bytes: float = 0.0) -> Limits:
        if self.is_shared:
            return {}  # Loopback costs only CPU.
        return {
            "node's network": node_bytes * 8 / self.job.network_gbit / 1e6,
            "rank's network": rank_bytes * 8 / self.job.rank_gbit / 1e6,
        }

    def disk(self, node_bytes: float) -> Limits:
        return {"disk writes": node_bytes * (self.job.nodes if self.is_shared else 1) / self.job.disk_mb_per_s / 1e3}

    def reads(self, node_rows: float) -> Limits:
        return {"disk reads": node_rows * (self.job.nodes if self.is_shared else 1) / self.job.disk_reads_per_s * 1e3}


def estimate(job: Job, costs: Costs, is_shared: bool = False) -> Estimate:
    on, rows, hosted = Hardware(job, is_shared), traffic(job), replicas_per_node(job)
    led: float = math.ceil(job.shards / job.nodes)
    followed = hosted - led
    if is_shared:
        # The sum over the nodes matters, not the busiest one.
        led = job.shards / job.nodes
        followed = led * (job.replicas - 1)
    ranks_served = job.ranks * led / job.shards
    pulled, pushed = rows.pulled_by_rank * 4 * job.dim, rows.pushed_by_rank * (4 * job.dim + ID_BYTES)
    entry = rows.logged_by_shard * logged_row_bytes(job)
    log, sent, received = entry * (led + followed), entry * led * (job.replicas - 1), entry * followed
    cold = cold_rows(job)
    pull, receive = combined((led, costs.pull), (led * cold, costs.cold_row)), combined((led, costs.receive))
    commit = combined((led, costs.leader), (followed, costs.follower), (followed * cold, costs.cold_row))
    # A group's entries apply in sequence.
    one_replica = {"one shard's apply": costs.leader.get("apply", 0.0)}
    ticks = {"runtime": costs.ticks / (job.nodes if is_shared else 1)}

    phases = {"Pull": on.cpu(pull, costs.rank_pull) | on.network(ranks_served * pulled, pulled)}
    phases["Pull"] |= on.reads(led * cold)
    if job.is_bsp:
        phases["Push"] = on.cpu(receive, costs.rank_push) | on.network(ranks_served * pushed, pushed)
        phases["Ticks"] = on.cpu(ticks, costs.rank_tick)
        phases["Sum and log"] = on.cpu({**commit, "apply": 0.0}) | on.network(max(sent, received)) | on.disk(log)
        phases["Apply"] = on.cpu({"apply": commit.get("apply", 0.0)}) | one_replica
    else:
        network = on.network(max(sent, received + ranks_served * pushed), pushed)
        phases["Push, log and apply"] = on.cpu(commit, costs.rank_push) | network | on.disk(log) | one_replica
    phases["Commits"] = {"latency": costs.small_step + (0 if is_shared else ROUND_TRIPS[job.is_bsp] * job.rtt_ms)}

    behind: dict[str, Limits] = {}
    early, rank_early = combined((led * job.overlaps, costs.early)), costs.rank_early * job.overlaps
    if job.overlaps:
        changed, summing = pulled * rows.changed, {"read": led * costs.leader.get("read", 0.0)}
        logging = phases["Sum and log"] | on.cpu({**combined((1, commit), (-1, summing)), "apply": 0.0})
        behind = {"Ticks": phases["Ticks"], "Log": logging}
        behind |= {name: phases[name] for name in ("Apply", "Commits", "Pull")}
        phases = {
            "Push": phases["Push"],
            "Sum": on.cpu(summing),
            "Early pull": on.cpu(early, rank_early) | on.network(ranks_served * changed, changed),
            "Round trip": {"latency": 0.0 if is_shared else job.rtt_ms},
            **behind,
        }
        pulled += changed

    cycle_log, cycle_writes = flush_cycle(job)
    flushes = log * cycle_writes / cycle_log
    work = combined((1, pull), (1, receive), (1, commit), (1, ticks), (flushes / 1e6, {"flush": costs.flush_per_mb}))
    of_rank = costs.rank_pull + costs.rank_push + costs.rank_tick + rank_early
    totals = on.cpu(combined((1, work), (1, early)), of_rank) | on.disk(log + flushes)
    totals |= on.reads((led + followed) * cold)
    totals |= on.network(max(ranks_served * pulled + sent, ranks_served * pushed + received))

    # The bounds of docs/operations/sizing.md.
    shard_bytes = job.rows / job.shards * job.row_bytes
    budget = job.memory_gb * 1e9 if cold else hosted * (shard_bytes + 1024 * job.tables)
    memory = 1.2 * budget + (500 + 512 + 512) * MIB + max(0.0, index_bytes(job) - 5 / 8 * budget)
    return Estimate(
        phases,
        totals,
        reads_per_step=(led + followed) * cold,
        log_per_step=log,
        flushes_per_step=flushes,
        rows=budget,
        memory=memory,
        memory_for_default_budget=max(memory, budget / 0.6 + 512 * MIB),
        stores=(2 * hosted * 9 / 8 + 1) * shard_bytes,
        log=hosted * cycle_log,
        compute_ms=job.compute_ms,
        behind=tuple(behind),
    )
