"""The sizing calculation agrees with sampling and with arithmetic done separately, and rejects bad input."""

import json
import sys
from dataclasses import asdict, replace
from pathlib import Path

import numpy as np
import pytest

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "bench"))

import cli
import job_model
import scale
import sizing
import slices
from job_model import THREAD_KINDS, Costs, estimate, flush_cycle, traffic
from job_shape import Job
from popularity import Popularity

FREE = Costs(0, 0, 0, {}, {}, {}, {}, 0, 0, 0)
#: Ids hardly ever repeat, so a rank has 1000 rows, and a shard logs 2000 of 1000 bytes each.
ROUND = Job(
    rows=10**12, tables=1, dim=248, ranks=16, batch=1000, zipf=0, mode="bsp", shards=8, nodes=4, cores=8,
    network_gbit=8, rank_gbit=8, rtt_ms=0, disk_gb=10**7, disk_mb_per_s=1000,
)  # fmt: skip


def phase_times(job: Job, costs: Costs, is_shared: bool = False) -> dict[str, float]:
    return {name: max(limits.values()) for name, limits in estimate(job, costs, is_shared).phases.items()}


@pytest.mark.parametrize("exponent", [0, 0.7, 1, 1.05, 2])
def test_distinct_ids_agree_with_the_exact_sum_and_with_sampling(exponent: float) -> None:
    rows, draws, rng = 100_003, 20_000, np.random.default_rng(1)
    chances = np.arange(1.0, rows + 1) ** -exponent
    chances /= chances.sum()
    ids = Popularity.zipf(rows, exponent)
    expected = ids.distinct(draws)
    assert expected == pytest.approx((1 - (1 - chances) ** draws).sum(), rel=1e-4)
    independent = [len(np.unique(rng.choice(rows, draws, p=chances))) for _ in range(4)]
    assert np.mean(independent) == pytest.approx(expected, abs=2 * expected**0.5)
    own = [ids.sampler(rng).distinct(draws) for _ in range(4)]
    assert np.mean([len(one) for one in own]) == pytest.approx(expected, abs=2 * expected**0.5)
    assert max(one.max() for one in own) < rows
    assert sum(ids.part(index, 7).distinct(draws) for index in range(7)) == pytest.approx(expected)


def test_a_table_of_one_row_has_one_distinct_id() -> None:
    assert Popularity.zipf(1, 1.05).distinct(10) == 1


@pytest.mark.parametrize("mode", ["bsp", "sharded", "plain"])
def test_the_slice_of_a_shard_has_the_rows_that_the_model_expects(mode: str) -> None:
    job = Job(tables=16, ranks=16, shards=8, nodes=4, mode=mode)
    (pulled, pushed), rows = next(slices.shard_batches(job, 50_000)), traffic(job)

    def count(batches: list) -> int:
        return sum(len(ids) for batch in batches for ids in batch)

    assert count(pulled) == pytest.approx(rows.pulled_by_rank * job.ranks / job.shards, rel=0.03)
    assert count(pushed) == pytest.approx(rows.pushed_by_rank * job.ranks / job.shards, rel=0.03)
    summed = sum(len(np.unique(np.concatenate(table))) for table in zip(*pushed))
    assert (summed if job.is_bsp else count(pushed)) == pytest.approx(rows.logged_by_shard, rel=0.03)
    assert (summed == count(pushed)) == (mode == "sharded")


def test_bytes_set_the_phases_when_cpu_is_free() -> None:
    # A node serves four ranks, leads two shards and follows four. A megabyte takes 1 ms everywhere.
    expected = {"Pull": 3.968, "Push": 4, "Ticks": 0, "Sum and log": 12, "Apply": 0, "Commits": 0}
    assert phase_times(ROUND, FREE) == pytest.approx(expected, rel=1e-6)
    fast_disk = replace(ROUND, disk_mb_per_s=10**6, rtt_ms=2)
    assert phase_times(fast_disk, FREE) == pytest.approx(expected | {"Sum and log": 8, "Commits": 15}, rel=1e-6)
    plain = {"Pull": 3.968, "Push, log and apply": 12, "Commits": 6}
    assert phase_times(replace(fast_disk, mode="plain"), FREE) == pytest.approx(plain, rel=1e-6)


def test_the_share_of_changed_rows_agrees_with_sampling_and_with_the_slice() -> None:
    job = Job(rows=4_000_000, tables=4, ranks=16, shards=2)
    expected = traffic(job).changed
    sampler = Popularity.zipf(job.table_rows, job.zipf).sampler(np.random.default_rng(0))
    own, *before = (sampler.distinct(job.batch) for _ in range(job.ranks + 1))
    assert np.isin(own, np.concatenate(before)).mean() == pytest.approx(expected, abs=0.03)
    pulled, pushed = next(slices.shard_batches(job, 50_000))
    for wanted, changed in zip(zip(*slices.following_batches(pulled, expected, 50_000)), zip(*pushed)):
        assert np.isin(np.concatenate(wanted), np.concatenate(changed)).mean() == pytest.approx(expected, abs=0.03)


def test_overlap_hides_no_more_than_the_computation() -> None:
    def steps(overlap: str) -> list[float]:
        job = replace(ROUND, overlap=overlap, rtt_ms=2)
        return [estimate(replace(job, compute_ms=ms), costs).step_ms for ms in (0, 99, 500)]

    costs = replace(FREE, rank_pull=23, leader={"read": 40, "apply": 100}, rank_early=3, early={"read": 14})
    # Pull 23, push 4, sum and log 20, apply 100, commits 15.
    assert steps("no") == pytest.approx([162, 162 + 99, 162 + 500])
    # It waits for push 4, sum 20, early pull 7 and a round trip of 2. Log 12, apply, commits and pull take 150.
    assert steps("yes") == pytest.approx([33 + 150, 33 + 150, 33 + 500])


def test_bf16_sums_halve_the_logged_values() -> None:
    assert estimate(replace(ROUND, sums="bf16"), FREE).log_per_step == pytest.approx(6 * 2000 * (496 + 8))


def test_apply_uses_all_threads_but_one_per_shard() -> None:
    costs = replace(FREE, leader={"apply": 100}, follower={"apply": 100})
    assert [phase_times(replace(ROUND, cores=cores), costs)["Apply"] for cores in (4, 8, 64)] == [300, 150, 100]
    assert estimate(ROUND, costs).bottleneck == "apply threads"


@pytest.mark.parametrize(
    ("words", "shards"),
    [
        ("rows=1e6 nodes=3 cores=2", 3),
        ("rows=1e6 nodes=1 replicas=1 cores=2", 2),
        # Each node has 16 apply threads, and then 18 replicas.
        ("rows=1e6 nodes=3 cores=32", 18),
        # 25 GiB of rows need five shards, and from four per node on, none is split.
        ("rows=5e7 nodes=3 cores=2", 6),
        ("rows=5e9 nodes=3 cores=2", 12),
    ],
)
def test_the_recommended_shards_serve_all_threads_and_are_not_split(words: str, shards: int) -> None:
    assert job_model.recommended_shards(Job().changed(words.split())) == shards


def test_a_sum_uses_all_read_threads() -> None:
    assert phase_times(ROUND, replace(FREE, leader={"read": 400}))["Sum and log"] == 2 * 400 / 4


def test_the_node_with_the_most_shards_counts() -> None:
    assert phase_times(replace(ROUND, nodes=7), FREE)["Push"] == pytest.approx(4)


def test_on_one_machine_all_processes_share_the_cores_and_the_disk() -> None:
    times = phase_times(replace(ROUND, cores=2), replace(FREE, rank_pull=5, pull={"runtime": 10}), is_shared=True)
    assert times["Pull"] == (16 * 5 + 8 * 10) / 2
    assert times["Sum and log"] == pytest.approx(8 * 3 * 2)


def test_flushes_limit_the_step_when_the_disk_cannot_keep_up() -> None:
    slow = estimate(Job(disk_mb_per_s=100), FREE)
    assert slow.flushes_per_step == pytest.approx(slow.log_per_step / 2)
    assert slow.step_ms == pytest.approx(1.5 * slow.log_per_step / 1e5)
    assert slow.bottleneck == "disk writes"


def test_the_log_between_flushes_follows_the_settings() -> None:
    shard_bytes = 3.7e9 * 544 / 128
    assert flush_cycle(Job()) == (2 * shard_bytes, shard_bytes)
    assert flush_cycle(Job(memory_gb=200)) == flush_cycle(Job())
    assert flush_cycle(Job(disk_gb=480))[0] == 120e9 / 12
    for job in (Job(restart_seconds=10), Job(replicas=1)):
        log, written = flush_cycle(job)
        assert log < 10 * job_model.REPLAY_BYTES_PER_S
        assert written > 2 * log


def test_memory_and_disk_per_node() -> None:
    found, rows = estimate(Job(), FREE), 3.7e9 * 544 * 3 / 32
    assert found.memory == pytest.approx(1.2 * rows + 1.6e9, rel=1e-3)
    assert found.memory_for_default_budget == pytest.approx(rows / 0.6, rel=1e-2)
    assert (found.stores, found.log) == pytest.approx((2.25 * rows + rows / 12, 2 * rows))
    assert "exceeds disk_gb=400" in sizing.describe(Job(disk_gb=400), found)


def test_misses_agree_with_a_cache_of_the_most_recent_ids() -> None:
    ids, cache, missed = Popularity.zipf(20_000, 1.05), {}, []
    sampler = ids.sampler(np.random.default_rng(0))
    for _ in range(400):
        drawn = sampler.distinct(200).tolist()
        missed.append(sum(not cache.pop(one, False) for one in drawn))
        cache = dict([*cache.items(), *dict.fromkeys(drawn, True).items()][-2000:])
    assert ids.misses(200, 2000) == pytest.approx(np.mean(missed[100:]), rel=0.03)


def test_cold_rows_cost_reads_on_every_replica_and_writes() -> None:
    # A node has 6 of the 8 shards, and a fifth of their rows in memory, so 1600 of a shard's 2000 rows are cold.
    job = replace(ROUND, memory_gb=0.75 * ROUND.row_bytes * 200, disk_reads_per_s=100_000)
    found = estimate(job, replace(FREE, cold_row={"read": 0.01}))
    assert found.reads_per_step == pytest.approx(6 * 1600)
    assert (found.phases["Pull"]["disk reads"], found.phases["Pull"]["read threads"]) == pytest.approx((32, 8))
    assert (found.step_ms, found.bottleneck) == (pytest.approx(96), "disk reads")
    # Each changed row is flushed and compacted, and the many small runs are merged before that.
    assert found.flushes_per_step == pytest.approx(6 * 2000 * job.row_bytes * (2 + 48 / 52), rel=1e-3)
    assert "memory holds 20.0% of the rows, and a node reads 9,600 per step" in sizing.describe(job, found)


def test_a_long_log_saves_writes_of_a_cold_table() -> None:
    job = Job(memory_gb=25)
    long, short = (estimate(replace(job, restart_seconds=seconds), FREE).flushes_per_step for seconds in (0, 10))
    assert estimate(Job(), FREE).flushes_per_step < long < short / 1.3


def test_a_checkpoint_reads_the_leaders_and_a_restore_writes_all_replicas(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(job_model, "CHECKPOINT_CPU_SECONDS_PER_GB", 5)
    monkeypatch.setattr(job_model, "RESTORE_CPU_SECONDS_PER_GB", 7)
    monkeypatch.setattr(job_model, "RESTORE_WRITES_PER_BYTE", 3)
    # Each node leads two shards of 1 GB, and hosts six.
    job = replace(ROUND, rows=8 * 10**9 // ROUND.row_bytes, cores=3, checkpoint_mb_per_s=100)
    checkpoint, restore = job_model.backup_seconds(job)
    assert checkpoint == pytest.approx({"CPU": 5, "network": 2, "checkpoint_bytes_per_second": 20})
    assert restore == pytest.approx({"CPU": 14, "network": 6, "disk writes": 18})
    assert "restore: 18 s or more, limited by disk writes" in sizing.describe(job, estimate(job, FREE))


def test_only_whole_flush_cycles_are_counted() -> None:
    assert slices.whole_cycles([(0, 0), (5, 0), (10, 7), (20, 7), (30, 17), (45, 17)]) == (20, 10)
    assert slices.whole_cycles([(0, 0), (5, 0)]) == (0, 0)


def saved_slices(path: Path, pull_ms: object = 500) -> str:
    cpu = dict.fromkeys(THREAD_KINDS, 1)
    shard = {f"{part}_ms": cpu for part in ("pull", "receive", "leader", "follower")}
    lines = [
        {"case": "one-rank", "client_ms": {"pull": pull_ms, "push": 1, "tick": 1}},
        {"case": "one-shard", "ticks_ms": 1, "small_step_ms": 1, **shard},
        {"case": "flushes", "cpu_ms_per_mb": 1},
    ]
    path.write_text("".join(json.dumps(line | {"job": asdict(Job())}) + "\n" for line in lines))
    return str(path)


def test_saved_slices_serve_another_cluster(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    cli.main("scale", "size", "--job", "nodes=64", "--from-json", saved_slices(tmp_path / "a"), "--json", "-")
    result = json.loads(capsys.readouterr().out.splitlines()[-1])
    assert (result["job"]["nodes"], result["by_phase"]["Pull"]["ms"], result["bottleneck"]) == (64, 500, "rank's CPU")
    assert result["recommended_shards"] == 6 * 64


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("size --job node=3", "with a key from rows, tables"),
        ("size --job ranks=2.5", "ranks=2.5: expected a whole number"),
        ("size --job zipf=nan", "zipf=nan: expected a number"),
        ("size --job ranks=0", "ranks=0: expected a number from 1 to 4096"),
        ("size --job dim=8 --job dim=16", "given twice"),
        ("size --job optimizer=lamb", "choose from sgd"),
        ("size --job nodes=2", "replicas=3 needs as many nodes"),
        ("size --job rows=100", "less than one row per table and shard"),
        ("size --job mode=plain sums=bf16", "a plain job has no sums"),
        ("size --job mode=plain overlap=yes", "overlap=yes needs mode=bsp"),
        ("size --from-json {dir}/good --job overlap=yes", "overlap=yes: measure it"),
        ("one-shard --job shards=1", "a slice is limited"),
        ("check --job rows=1e11", "GB of memory"),
        ("check --job memory_gb=0.1", "use make bench-large"),
        ("size --from-json {dir}/good --job memory_gb=10", "has no cold-reads slice"),
        ("check --job cores=64", "this machine's hardware"),
        ("size --json {dir}/no/file", "No such file"),
        ("size --from-json {dir}/missing", "No such file"),
        ("size --from-json {dir}/good --job dim=16", "has no one-rank slice for"),
        ("size --from-json {dir}/bad", "is not a time"),
        ("size --from-json {dir}/cut", "not a file that --json wrote"),
    ],
)
def test_bad_input_is_named(words: str, message: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    saved_slices(tmp_path / "good")
    saved_slices(tmp_path / "bad", float("nan"))
    (tmp_path / "cut").write_text((tmp_path / "good").read_text()[:-9])
    with pytest.raises(SystemExit, match="2"):
        cli.main("scale", *(word.format(dir=tmp_path) for word in words.split()))
    assert message in capsys.readouterr().err.splitlines()[-1]


def test_sizing_runs_only_on_request() -> None:
    default = [case for case in scale.CASES if case not in scale.OPTIONAL]
    assert default == ["shards", "workers", "failover", "pause", "memory", "tls"]


def test_filters_and_indexes_beyond_the_budget_add_to_the_memory() -> None:
    job = Job(rows=128 * 160_000_000, shards=128, nodes=32, memory_gb=16)
    found = estimate(job, FREE)
    assert found.memory == pytest.approx(1.2 * 16e9 + 1.6e9 + 38e9 - 10e9, rel=1e-2)
    assert "filters and indexes: up to 38.0 GB" in sizing.describe(job, found)
