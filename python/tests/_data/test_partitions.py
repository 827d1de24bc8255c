"""Leased data. Training adds 1 to each sample's row, so a pull shows how often each sample counted."""

import multiprocessing
import os
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from pathlib import Path
from unittest import mock

import numpy as np
import pytest

import evershard as es
from evershard.job import step_of

BOUNDS = [0, 0, 30, 31, 31, 60, 68, 95, 121, 121]
RANGES = list(map(range, BOUNDS, BOUNDS[1:]))
SAMPLES, BATCH, EPOCHS = BOUNDS[-1], 4, 2
DATA = es.Partitions(RANGES, BATCH)


def counter(cluster, name):
    return cluster.create_table(name, 1, es.SGD(lr=1.0), es.Zeros())


def push(worker, ids):
    worker.push_async(worker.job.cluster.table(worker.job.name), ids, -np.ones((len(ids), 1)))


def counts(table, epochs=1):
    return table.pull(np.arange(epochs * SAMPLES))[:, 0]


def train(worker, batches):
    seen = []
    for batch in batches:
        push(worker, batch)
        worker.tick()
        seen.append(batch)
    return seen


def one_ahead(batches):
    """Takes each batch before it yields the previous one, as Lightning and accelerate do."""
    batches = iter(batches)
    for current in batches:
        for following in batches:
            yield current
            current = following
        yield current


def work(endpoint, name, staleness, rank, fates):
    """A fate is None, or the batch and the moment at which the rank gets SIGKILL."""
    job = es.connect(endpoint).job(name, len(fates), staleness, on_dead_worker="continue", lease=2.0)
    data = es.Partitions(RANGES, BATCH, read=iter, shuffle_seed=1)
    with job.worker(rank, steps_in_flight=2) as worker:
        worker.barrier()
        batches = (np.add(ids, epoch * SAMPLES) for epoch in range(EPOCHS) for ids in data.batches(worker, epoch))

        def die():
            os.kill(os.getpid(), signal.SIGKILL)

        for at, ids in enumerate(batches):
            if fates[rank] == (at, "pushed"):
                worker.push(job.cluster.table(name), ids, -np.ones((len(ids), 1)))
                die()
            push(worker, ids)
            if fates[rank] == (at, "ticking"):
                threading.Timer(0.002, die).start()
                worker.tick()
                die()
            worker.tick()


def run(cluster, name, staleness, *fates):
    """Runs one process for each fate."""
    context, shared = multiprocessing.get_context("forkserver"), (cluster.endpoints[0], name, staleness)
    processes = [context.Process(target=work, args=(*shared, rank, fates)) for rank in range(len(fates))]
    for process in processes:
        process.start()
    try:
        for process in processes:
            process.join(60)
        assert [one.exitcode for one in processes] == [-signal.SIGKILL if fate else 0 for fate in fates]
    finally:
        for process in processes:
            process.kill()


def test_bsp_counts_each_sample_once_through_kills_resizes_and_a_restore(binary, tmp_path):
    with es.local(1, 2) as cluster:
        table = counter(cluster, "job")
        run(cluster, "job", 0, (2, "ticking"), (2, "ticking"))
        run(cluster, "job", 0, (2, "pushed"), (2, "ticking"), (2, "pushed"))
        run(cluster, "job", 0, (2, "pushed"), (2, "pushed"))
        cluster.checkpoint(tmp_path.as_uri(), "middle")
        saved = counts(table, EPOCHS)
        assert 0 < saved.sum() < SAMPLES
        run(cluster, "job", 0, None, (1, "pushed"))
        assert (counts(table, EPOCHS) == 1).all()
        for fates in ([None] * 2, [None] * 4):
            cluster.restore(tmp_path.as_uri(), "middle")
            table = cluster.table("job")
            assert (counts(table, EPOCHS) == saved).all()
            run(cluster, "job", 0, *fates)
            assert (counts(table, EPOCHS) == 1).all()


@pytest.mark.parametrize("staleness", [1, None])
def test_other_modes_repeat_at_most_one_batch_per_kill(small, name, staleness):
    table = counter(small, name)
    run(small, name, staleness, (2, "pushed"), (3, "ticking"))
    run(small, name, staleness, None, None)
    assert counts(table, EPOCHS).min() == 1
    assert BATCH <= (counts(table, EPOCHS) - 1).sum() <= 2 * BATCH


@pytest.mark.parametrize(("staleness", "aggregate"), [(0, "mean"), (0, "apart"), (2, None), (None, None)])
def test_an_idle_worker_waits_and_takes_over_the_remainder(small, name, staleness, aggregate):
    table, job = counter(small, name), small.job(name, 2, staleness, aggregate=aggregate)
    data = es.Partitions([range(6)], 4)
    with job.worker(1) as idle, ThreadPoolExecutor() as pool:
        with job.worker(0) as busy:
            push(busy, next(data.batches(busy)))
            rest = pool.submit(train, idle, data.batches(idle))
            busy.tick()
            start = time.monotonic()
            time.sleep(0.3)
            assert job.describe()["workers"][1]["clock"] < 10 + 2 * (time.monotonic() - start)
        assert rest.result(30) == [[4, 5]]
    assert counts(table)[:6].tolist() == [0.5 if aggregate == "mean" else 1] * 4 + [1, 1]


def test_batches_span_files_and_epochs_are_shuffled(small, name, tmp_path):
    table, paths = counter(small, name), [tmp_path / f"{at}.npy" for at in range(len(RANGES))]
    for path, ids in zip(paths, RANGES):
        np.save(path, ids)
    data = es.Partitions(paths, 50, np.load, shuffle_seed=0)
    with small.job(name, 1).worker(0) as worker:
        first, second, again = (train(worker, data.batches(worker, epoch)) for epoch in (0, 1, 0))
        assert list(map(len, first)) == [50, 50, 21] and first != second and not again
        assert worker.clock == 6 and (counts(table) == 2).all()
        worker.tick(b"kept")
        assert not list(es.Partitions([range(0)], 1).batches(worker, 2))
        assert worker.cursor == b"kept"


@pytest.mark.parametrize("staleness", [0, 1])
def test_a_new_iterator_continues_from_the_last_tick(small, name, staleness):
    table = counter(small, name)
    with small.job(name, 1, staleness).worker(0, steps_in_flight=3) as worker:
        old = DATA.batches(worker)
        assert next(old) == next(DATA.batches(worker)) == [0, 1, 2, 3]
        with pytest.raises(RuntimeError, match="newer iterator"):
            next(old)
        worker.tick()  # Does not count the dropped batch.
        push(worker, next(DATA.batches(worker)))
        with pytest.raises(RuntimeError, match="tick"):
            next(DATA.batches(worker))
        worker.tick()
        train(worker, DATA.batches(worker))
    assert (counts(table) == 1).all()


def test_a_repeated_tick_carries_the_same_progress(small, name):
    with small.job(name, 1).worker(0) as worker:
        batches = DATA.batches(worker)
        next(batches)
        with mock.patch.object(step_of(worker).queue, "handle") as handle, pytest.raises(KeyboardInterrupt):
            handle.tick.side_effect = KeyboardInterrupt
            worker.tick()
        batches.close()
        worker.tick()
        assert next(DATA.batches(worker)) == [4, 5, 6, 7]


def test_a_tick_records_no_batch_that_was_only_read(small, name):
    table = counter(small, name)
    with small.job(name, 1).worker(0) as worker:
        batches = DATA.batches(worker)
        assert batches.read_ahead() is None
        push(worker, next(batches))
        ahead = [batches.read_ahead().batch for _ in range(12)]
        worker.tick()
        assert batches.peek() == ahead[:1]
        assert train(worker, islice(batches, 9)) == ahead[:9]
        batches = DATA.batches(worker)
        push(worker, next(batches))
        while batches.read_ahead():
            pass
        worker.tick()
        train(worker, batches)
    assert (counts(table) == 1).all()


def test_an_error_of_reading_ahead_waits_for_its_turn(small, name):
    counter(small, name)
    with small.job(name, 1).worker(0) as worker:
        batches = es.Partitions([2, 1, 0], 1, lambda number: [2 // number]).batches(worker)
        next(batches)
        assert batches.read_ahead().batch == [2] and batches.read_ahead() is None
        worker.tick()
        assert train(worker, islice(batches, 1)) == [[2]]
        with pytest.raises(ZeroDivisionError):
            next(batches)


@pytest.mark.parametrize(("workers", "staleness"), [(1, 0), (2, 0), (2, None)])
def test_a_loop_may_declare_that_it_takes_batches_early(small, name, workers, staleness):
    table, job = counter(small, name), small.job(name, workers, staleness)
    data = es.Partitions(RANGES, 11, collate=np.array, lookahead=1)

    def run(rank):
        with job.worker(rank) as worker:
            train(worker, islice(one_ahead(data.batches(worker)), 2))
            return [len(ids) for epoch in (0, 1) for ids in train(worker, one_ahead(data.batches(worker, epoch)))]

    with ThreadPoolExecutor() as pool:
        sizes = list(pool.map(run, range(workers), timeout=60))
    assert (counts(table) == 2).all()
    assert workers > 1 or sizes == [[11] * 20]


def test_misuse_is_refused(small, name):
    counter(small, name)
    with small.job(name, 1, 1).worker(0) as worker:
        train(worker, [next(DATA.batches(worker))])
        for error, match, batches in [
            (RuntimeError, "micro_batches", DATA.batches(worker)),
            (RuntimeError, "lookahead", es.Partitions(RANGES, 4, lookahead=1).batches(worker)),
            (RuntimeError, "StopIteration", es.Partitions(RANGES, 4, lambda _: next(iter(()))).batches(worker)),
            (es.Conflict, "finish epoch 0", DATA.batches(worker, 1)),
            (es.Conflict, "different list", es.Partitions(RANGES[::-1], 4).batches(worker)),
            (es.InvalidArgument, "same samples", es.Partitions(RANGES, 4, lambda _: []).batches(worker)),
        ]:
            with pytest.raises(error, match=match):
                list(batches)
        with pytest.raises(es.InvalidArgument, match="BSP"):
            worker.barrier()
    for arguments in [("a", 1, open), ({"a"}, 1, open), (["a"], 1), ([object()], 1, open), ([], 1), (RANGES, 0)]:
        with pytest.raises((TypeError, es.InvalidArgument)):
            es.Partitions(*arguments)


def test_the_fingerprint_is_stable():
    assert es.Partitions([Path("a"), ("b", np.int64(1)), range(3)], 1, list)._fingerprint == 3426665573253889209


@pytest.mark.parametrize("options", [{}, {"micro_batches": 4}, {"lookahead": 1}])
def test_drop_last_skips_only_the_short_batch_and_ends_the_epoch(small, name, options):
    data = es.Partitions(RANGES, BATCH, drop_last=True, **options)
    with small.job(name, 1).worker(0) as worker:
        for epoch in range(2):
            seen, batches = [], data.batches(worker, epoch)
            for step in one_ahead(batches) if "lookahead" in options else batches:
                seen += step if "micro_batches" in options else [step]
                worker.tick()
            assert seen == np.arange(SAMPLES - 1).reshape(-1, BATCH).tolist()
