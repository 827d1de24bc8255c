"""Leased data and streams on resident rows: each sample counts once, and progress commits with its span."""

import json
import random
import shutil
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import forks
import leased_programs as programs
import numpy as np
import pytest
import torch
from leased_programs import (
    BATCH,
    EPOCHS,
    LARGE,
    SAMPLES,
    append,
    bytes_of,
    clock_of,
    learn,
    leased,
    offsets_of,
    open_run,
    result_of,
    stream,
    train,
)
from teams import eventually

import evershard as es
from evershard import ctl
from evershard._data import leases
from evershard._data.stream import watch
from evershard._local_state.keeper import Keeper
from evershard._step.spans import Spans

STEPS = SAMPLES // BATCH


@pytest.fixture(autouse=True)
def no_commits_by_time(monkeypatch):
    monkeypatch.setattr(Spans, "is_due", lambda spans, steps: spans._is_hurried)
    monkeypatch.setattr(Spans, "is_overdue", lambda spans: False)
    monkeypatch.setattr(watch, "SYNC_SECONDS", 0.02)


@pytest.fixture
def events(tmp_path):
    """A directory with one file of all samples."""
    append(tmp_path / "events/a", range(SAMPLES))
    return tmp_path / "events"


def compare(cluster, name, monkeypatch, shares, **options):
    """Returns the stepwise result. Each of `shares` is the chance that a boundary commits."""
    expected = train(cluster, name, **options)
    choice = random.Random(0)
    for share in shares:
        monkeypatch.setattr(Spans, "is_due", lambda spans, steps, share=share: choice.random() < share)
        assert train(cluster, name, resident=True, fresh=True, **options) == expected
    return expected


@pytest.mark.parametrize("layout", ["mixed", "aligned", "dropped tail"])
def test_leased_data_has_the_bits_of_a_stepwise_run(small, name, layout, monkeypatch):
    counts = compare(small, name, monkeypatch, [0.2], layout=layout)["counts"]
    trained = 56 if layout == "dropped tail" else SAMPLES
    assert counts == [EPOCHS] * trained + [0] * (SAMPLES - trained)


@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
@pytest.mark.parametrize("width", [programs.SMALL, LARGE])
@pytest.mark.parametrize("layout", programs.LAYOUTS)
def test_many_layouts_have_the_bits_of_stepwise_runs(small, name, layout, width, monkeypatch):
    assert max(compare(small, name, monkeypatch, [0, 0.5, 1], layout=layout, width=width)["counts"]) == EPOCHS


def test_a_stream_has_the_bits_of_a_stepwise_run(small, name, events, monkeypatch):
    assert compare(small, name, monkeypatch, [0.3], events=events)["counts"] == [1] * SAMPLES
    assert offsets_of(small, name) == {"a": bytes_of(range(SAMPLES))}


def test_finished_partitions_neither_start_a_commit_nor_wait_for_one(small, name, monkeypatch):
    """The commit of step 3 stays in flight until the last batch."""
    may_store = threading.Event()
    store = Keeper.store_next
    clocks = []

    def store_late(keeper, clock):
        assert clock != 3 or may_store.wait(30)
        store(keeper, clock)

    def at_top(run):
        clocks.append(clock_of(small, name))
        if run.step == STEPS - 1:
            may_store.set()

    monkeypatch.setattr(Keeper, "store_next", store_late)
    monkeypatch.setattr(Spans, "is_due", lambda spans, steps: steps == 2 and not may_store.is_set())
    assert train(small, name, "aligned", at_top=at_top, resident=True)["counts"] == [EPOCHS] * SAMPLES
    assert clocks == [0] + [1] * (STEPS - 1) + [STEPS + 1] * STEPS


@pytest.mark.parametrize("limit", ["RANK_MAX", "JOB_MAX"])
def test_a_span_ends_when_it_has_many_partitions(small, name, monkeypatch, limit):
    monkeypatch.setattr(leases, limit, 6)
    clocks = []
    train(small, name, "aligned", at_top=lambda run: clocks.append(clock_of(small, name)), resident=True)
    assert sorted(set(clocks[:STEPS])) == [0, 1, 6, 11]


@pytest.mark.parametrize("commit", ["auto", "manual"])
def test_loops_that_end_early_continue_the_epoch(small, name, commit):
    def in_parts(resident):
        with open_run(small, name, resident=resident, commit=commit, fresh=True) as run:
            for limit in (3, None, None):
                for batch in run.batches(leased("mixed"), limit=limit):
                    learn(run, batch)
                    if commit == "manual":
                        run.commit(last=run.step == 8)
                    if run.step == 8:
                        break
            return result_of(run)

    result = in_parts(True)
    assert result["counts"] == [1] * SAMPLES and result == in_parts(False)


def start(cluster, name, directory, **options):
    text = json.dumps({"directory": str(directory), **options})
    return forks.run(programs.__file__, ",".join(cluster.endpoints), name, text, timeout=120)


def kill_and_continue(cluster, name, directory, kills, **options):
    """Each start is on a new host. Returns the clock that each kill has left."""
    expected = train(cluster, name, **options)
    clocks = []
    for at in kills:
        done = start(cluster, name, directory, resident=True, kill_at=at, fresh=not clocks, **options)
        assert done.returncode == -signal.SIGKILL, done.stderr
        clocks.append(clock_of(cluster, name))
        shutil.rmtree(directory)
    assert train(cluster, name, resident=True, **options) == expected
    return clocks


@pytest.mark.parametrize("kind", ["leased", "stream"])
def test_a_kill_inside_a_span_and_a_partition_changes_no_bit(small, name, kind, events, tmp_path):
    """The lost span has also finished partitions of the leased data."""
    data = {"layout": "micro-batches"} if kind == "leased" else {"events": str(events)}
    assert kill_and_continue(small, name, tmp_path / "host", [6], **data) == [4]


@pytest.mark.parametrize("layout", ["mixed", "aligned", "empty tail", "dropped tail", None])
def test_many_kills_change_no_bit(small, name, layout, events, tmp_path):
    kills = [3, 9, 13, 14, *([15, 17, 27] if layout else [])]
    data = {"layout": layout} if layout else {"events": str(events)}
    clocks = kill_and_continue(small, name, tmp_path / "host", kills, **data)
    assert clocks == sorted(clocks) and clocks[0] == 1


def test_a_quiet_stream_commits_its_steps_and_lets_another_client_write(small, name, tmp_path, monkeypatch):
    """Each wait ends only after that commit."""
    path = tmp_path / "events/a"
    # The test's other connection stands for another process.
    monkeypatch.setattr(es.Table, "_before_write", lambda table: None)
    monkeypatch.setattr(Spans, "is_due", lambda spans, steps: is_span_over.is_set())
    is_span_over = threading.Event()

    def await_steps(run, steps):
        eventually(lambda: run.optimizer.worker.clock == steps)

    def produce(run, other):
        try:
            await_steps(run, 3)
            assert offsets_of(other, name) == {"a": bytes_of(range(4))}
            other.table(run.module.seen.table.name).add([SAMPLES - 1], np.full((1, 1), -7 * programs.RATE))
            assert offsets_of(other, name) == {"a": bytes_of(range(12))}
            append(path, range(12, 20))
            await_steps(run, 5)
            assert clock_of(other, name) == 3
            is_span_over.set()
            eventually(lambda: offsets_of(other, name) == {"a": bytes_of(range(20))})
            assert clock_of(other, name) == 5
        finally:
            append(path, range(20, 40))

    append(path, range(12))
    other = es.connect(small.endpoints, timeout=20)
    with other, ThreadPoolExecutor(1) as pool, open_run(small, name, LARGE, resident=True) as run:
        producer = pool.submit(produce, run, other)
        for batch in run.batches(stream(path.parent), limit=6):
            learn(run, batch)
        producer.result()
        assert result_of(run)["counts"] == [1] * 24 + [0] * (SAMPLES - 25) + [7]


def test_a_quiet_stream_raises_the_error_of_its_commit(small, name, events, monkeypatch):
    def fail(keeper, clock):
        raise es.Unavailable("no quorum")

    def pauses():
        yield from [0.01] * 3000
        pytest.fail("the loop still waits for events")

    monkeypatch.setattr("evershard._data.stream.batches._pauses", pauses)
    with pytest.raises(es.Unavailable, match="no quorum"), open_run(small, name, resident=True) as run:
        for batch in run.batches(stream(events)):
            learn(run, batch)
            if run.step == STEPS:
                monkeypatch.setattr(Keeper, "store_next", fail)
                monkeypatch.setattr(Spans, "is_due", lambda spans, steps: True)
    assert clock_of(small, name) == 1


def test_the_steps_before_a_bad_event_are_committed_with_their_fingerprint(small, name, events):
    with (events / "a").open("a") as file:
        file.write("bad\n")
    with pytest.raises(es.StreamError, match="does not decode"):
        train(small, name, events=events, steps=STEPS + 1, width=LARGE, resident=True)
    assert offsets_of(small, name) == {"a": bytes_of(range(SAMPLES))}
    (events / "a").write_text((events / "a").read_text().replace("59", "58"))
    with pytest.raises(es.StreamError, match="rewritten"):
        train(small, name, events=events, steps=STEPS + 1, width=LARGE, resident=True)


def test_the_job_forgets_a_deleted_file_only_after_its_progress_is_committed(small, name, tmp_path, monkeypatch):
    """A seek overtakes that progress, so the job's offset alone does not show it."""
    events = tmp_path / "events"
    syncs = []
    sync = watch.Sync._sync
    monkeypatch.setattr(watch.Sync, "_sync", lambda self: syncs.append(sync(self)))
    monkeypatch.setattr("evershard._data.stream.feed.FORGET_SECONDS", 0)

    def await_syncs():
        count = len(syncs)
        eventually(lambda: len(syncs) > count + 1)

    append(events / "a", range(12))
    with open_run(small, name, resident=True) as run:
        for batch in run.batches(stream(events), limit=8):
            if run.step == 2:
                ctl.run(small, "job", "seek", name, "a", "end")
                append(events / "b", range(12, SAMPLES))
                await_syncs()
                (events / "a").unlink()
            if run.step > 2:
                await_syncs()
            learn(run, batch)
        assert result_of(run)["counts"] == [1] * 32 + [0] * (SAMPLES - 32)
        for batch in run.batches(stream(events), limit=4):
            await_syncs()
            learn(run, batch)
    assert list(offsets_of(small, name)) == ["b"]


def test_a_bound_on_staleness_gives_exact_results(small, name):
    def with_bound(staleness, resident):
        with open_run(small, name, resident=resident, fresh=True) as run:
            for batch in run.batches(torch.arange(SAMPLES).split(BATCH), staleness=staleness):
                learn(run, batch)
            return result_of(run)

    assert with_bound(1, True) == with_bound(3, True) == with_bound(0, False)
    with pytest.raises(ValueError, match="at least 0"):
        with_bound(-1, True)
