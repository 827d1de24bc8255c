"""Streams in jobs. Event i adds 1 to row i, so a pull shows how often each event counted."""

import contextlib
import itertools
import multiprocessing
import os
import random
import signal
import threading
import time
import weakref
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from brokers import QUICK, Broker
from test_partitions import counter, push

import evershard as es
from evershard import ctl
from evershard._data.stream import feed, watch
from evershard.job import step_of

MODES = {"BSP": 0, "SSP": 2, "ASP": None}
SYNC_SECONDS = 0.05


@pytest.fixture(autouse=True)
def frequent_syncs(monkeypatch):
    monkeypatch.setattr(watch, "SYNC_SECONDS", SYNC_SECONDS)
    monkeypatch.setattr(feed, "LATE_SECONDS", 0.2)
    monkeypatch.setattr(feed, "FORGET_SECONDS", 0.2)


@pytest.fixture(scope="module")
def broker():
    with Broker() as mock:
        yield mock


class Stop(Exception):
    pass


class Log:
    """A source in memory, whose offsets have gaps: event n of a partition is at 10 * n."""

    identity = "log"

    def __init__(self, **partitions):
        self.partitions = {name: list(events) for name, events in partitions.items()}
        self.error, self.listings, self.open_readers = None, 0, 0

    def open(self):
        self.open_readers += 1
        return LogReader(self)


class LogReader:
    def __init__(self, log):
        self.log, self.offsets = log, {}

    def partitions(self):
        self.log.listings += 1
        if self.log.error is not None:
            raise self.log.error
        return {name: (0, 10 * len(events)) for name, events in self.log.partitions.copy().items()}

    def assign(self, offsets):
        self.offsets = dict(offsets)

    def read(self, count):
        for name, offset in sorted(self.offsets.items(), key=lambda item: item[1]):
            if events := self.log.partitions.get(name, [])[offset // 10 :][:count]:
                self.offsets[name] += 10 * len(events)
                return events, {name: self.offsets[name]}
        return [], {}

    def close(self):
        self.log.open_readers -= 1


class Stoppable:
    """Ends the loops over a source, which otherwise never end."""

    def __init__(self, source):
        self.identity, self.source, self.is_stopped = source.identity, source, False

    def open(self):
        reader = self.source.open()
        read, deadline = reader.read, time.monotonic() + 120

        def read_or_stop(count):
            if self.is_stopped:
                raise Stop
            assert time.monotonic() < deadline
            return read(count)

        reader.read = read_or_stop
        return reader


def until(condition, *futures):
    deadline = time.monotonic() + 60
    while not condition():
        for future in futures:
            assert not future.done(), future.result()
        assert time.monotonic() < deadline
        time.sleep(0.01)


def partitions(job):
    with contextlib.suppress(es.UnknownJob):
        return {one["name"]: one for one in job.describe().get("stream", ())}
    return {}


def is_trained(job, count):
    """Whether the job has `count` partitions and no lag."""
    return [one["lag"] for one in partitions(job).values()] == [0] * count


def clocks(job):
    return [worker["clock"] for worker in job.describe()["workers"]]


def counts(table, total):
    return table.pull(np.arange(total))[:, 0].tolist()


def write(path, events):
    with path.open("a") as file:
        file.write("".join(f"{event}\n" for event in events))


class Team:
    """Workers on threads."""

    def __init__(self, job, source, batch_size=4, max_wait=0.01, min_batch_size=1, **options):
        self.job, self.source, self.options = job, Stoppable(source), options
        self.stream = es.Stream(self.source, batch_size, max_wait, min_batch_size=min_batch_size)
        self.pool, self.futures, self.batches = ThreadPoolExecutor(4), [], {}

    def start(self, *ranks):
        for rank in ranks:
            self.batches[rank] = []
            self.futures.append(self.pool.submit(self.train, self.job.worker(rank, **self.options)))
        return self

    def train(self, worker):
        with worker, contextlib.suppress(Stop):
            for batch in self.stream.batches(worker):
                push(worker, batch)
                worker.tick()
                self.batches[worker.rank].append(batch)

    def until(self, condition):
        until(condition, *self.futures)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.source.is_stopped = True
        for future in self.futures:
            future.result(60)
        self.pool.shutdown()


@pytest.fixture(scope="module")
def apart(binary):
    """A cluster whose checkpoints wait for no other module's jobs."""
    with es.local(1, 1, durability="memory") as cluster:
        yield cluster


@pytest.mark.parametrize("mode", MODES)
def test_a_quiet_stream_makes_no_steps_and_blocks_no_checkpoint(apart, name, tmp_path, mode):
    table, job, log = counter(apart, name), apart.job(name, 2, MODES[mode]), Log(a=range(10), b=[])
    with Team(job, log).start(0, 1) as team:
        # The worker without events must tick for the other, and the last batch is short.
        team.until(lambda: counts(table, 10) == [1] * 10 and is_trained(job, 2))
        team.until(lambda: mode == "ASP" or len(set(clocks(job))) == 1)

        def is_quiet():
            before, listings = clocks(job), log.listings
            team.until(lambda: log.listings > listings + 8)
            return clocks(job) == before

        # A handover or a checkpoint may cause one last step.
        assert is_quiet() or is_quiet()
        apart.checkpoint(tmp_path.as_uri(), "quiet")
        assert is_quiet() or is_quiet()
        log.partitions["b"].append(10)
        team.until(lambda: counts(table, 11) == [1] * 11)
    assert all(map(all, (map(len, batches) for batches in team.batches.values())))
    until(lambda: log.open_readers == 0)


def test_an_idle_worker_does_not_block_a_barrier(small, name):
    job = small.job(name, 2)
    with ThreadPoolExecutor(1) as pool, job.worker(1) as other, Team(job, Log(a=[])).start(0) as team:
        met = pool.submit(lambda: (other.barrier(), other.tick()))
        team.until(met.done)
        met.result()


def test_a_short_batch_does_not_wait_for_max_wait_while_a_peer_waits(small, name):
    table, job, log = counter(small, name), small.job(name, 2), Log(a=[], b=[])
    with Team(job, log, max_wait=3600).start(0, 1) as team:
        team.until(lambda: {one["rank"] for one in partitions(job).values()} == {0, 1})
        log.partitions["a"] += [0]
        listings = log.listings
        team.until(lambda: log.listings > listings + 4)
        assert counts(table, 1) == [0]
        log.partitions["b"] += range(1, 9)
        team.until(lambda: counts(table, 9) == [1] * 9)


@pytest.mark.parametrize(("staleness", "steps_in_flight"), [(0, 0), (1, 3), (None, 3)])
def test_partitions_move_to_a_new_worker_under_load(small, name, staleness, steps_in_flight):
    log = Log(**{f"p{at}": [] for at in range(6)})
    table, job, events = counter(small, name), small.job(name, 1, staleness), itertools.count()

    def is_spread_over(ranks):
        for partition in log.partitions.values():
            partition += itertools.islice(events, 8)
        return {one["rank"] for one in partitions(job).values()} == set(range(ranks))

    with Team(job, log, steps_in_flight=steps_in_flight) as team:
        for rank in range(3):
            team.start(rank).until(lambda rank=rank: is_spread_over(rank + 1) and team.batches[rank])
        total = next(events)
        team.until(lambda: min(counts(table, total)) >= 1 and is_trained(job, 6))
    assert counts(table, total) == [1] * total


def test_a_release_takes_the_events_that_wait_for_their_batch_along(small, name):
    table, job, log = counter(small, name), small.job(name, 1), Log(a=[0], b=[1])
    with Team(job, log, max_wait=3600).start(0) as team:
        team.until(lambda: log.listings > 3)
        team.start(1).until(lambda: partitions(job)["b"]["rank"] == 1)
        assert is_trained(job, 2) and counts(table, 2) == [1, 1]


def test_a_reply_from_before_a_release_does_not_bring_the_partition_back(small, name, monkeypatch):
    job, log = small.job(name, 1, None), Log(a=range(999), b=range(999))
    worker, other = job.worker(0, steps_in_flight=2), None
    handle = step_of(worker).queue.handle

    class SlowHandle:
        def __getattr__(self, attribute):
            return getattr(handle, attribute)

        def tick(self, *arguments):
            listings = log.listings
            until(lambda: log.listings > listings + 1)
            handle.tick(*arguments)

    monkeypatch.setattr(step_of(worker).queue, "handle", SlowHandle())
    with contextlib.closing(es.Stream(log, 1).batches(worker)) as batches, worker:
        for _ in itertools.islice(batches, 10):
            worker.tick()
            other = other or job.worker(1)
    other.leave()
    assert partitions(job)["a"]["offset"] > partitions(job)["b"]["offset"]


def test_too_few_events_wait_without_blocking_a_peer_or_a_move(small, name):
    table, job, log = counter(small, name), small.job(name, 1), Log(a=[], b=[0, 1])
    with Team(job, log, min_batch_size=3).start(0) as team:
        team.until(lambda: log.listings > 5)
        team.start(1).until(lambda: partitions(job)["b"]["rank"] == 1)
        log.partitions["a"] += range(2, 11)
        team.until(lambda: sum(counts(table, 11)) == 8)
        assert [one["offset"] for one in partitions(job).values()] == [80, 0]
        log.partitions["a"] += [11, 12]
        log.partitions["b"] += [13]
        team.until(lambda: is_trained(job, 2))
    assert counts(table, 14) == [1] * 14
    assert team.batches == {0: [[2, 3, 4, 5], [6, 7, 8, 9], [10, 11, 12]], 1: [[0, 1, 13]]}


def test_each_micro_batch_has_the_minimum_size_and_an_error_names_the_rest(small, name, tmp_path):
    write(tmp_path / "a", [*range(5), "bad"])
    job = small.job(name, 1)
    with job.worker(0) as worker:
        batches = es.Stream(es.Files(tmp_path, int), 2, 0, micro_batches=3, min_batch_size=2).batches(worker)
        assert next(batches) == [[0, 1], [2, 3]]
        worker.tick()
        with pytest.raises(es.StreamError, match="holds back 1 earlier"):
            next(batches)
    assert partitions(job)["a"]["offset"] == 8
    with pytest.raises(es.InvalidArgument, match="min_batch_size"):
        es.Stream(Log(), 2, min_batch_size=3)


def test_new_files_are_spread_and_finished_ones_forgotten(small, name, tmp_path):
    table, job = counter(small, name), small.job(name, 2)
    with Team(job, es.Files(tmp_path, int)).start(0, 1) as team:
        for at in range(4):
            write(tmp_path / f"{at}.txt", range(5 * at, 5 * at + 5))
            team.until(lambda at=at: is_trained(job, at + 1) and counts(table, 5 * at + 5)[-1])
        assert sorted(one["rank"] for one in partitions(job).values()) == [0, 0, 1, 1]
        (tmp_path / "0.txt").unlink()
        team.until(lambda: "0.txt" not in partitions(job))
        write(tmp_path / "0.txt", [20])
        team.until(lambda: counts(table, 21)[-1])
    assert counts(table, 21) == [1] * 21 and all(team.batches.values())


def seek(cluster, *words):
    ctl.run(cluster, "job", "seek", *map(str, words))


def train_until_error(job, source, **options):
    with pytest.raises(es.StreamError) as raised, job.worker(0, **options) as worker:
        for batch in es.Stream(Stoppable(source), 4).batches(worker):
            push(worker, [event for event in batch if event >= 0])
            worker.tick()
    return raised.value


def test_a_bad_event_stops_the_job_at_its_offset_until_a_seek(small, name, broker):
    broker.send(name, [*range(9), "bad", *range(9, 12), "worse"], 1)
    table, job = counter(small, name), small.job(name, 1, None)
    source = es.Kafka(broker.address, name, int, QUICK)
    for offset, trained in [(9, 9), (9, 9), (13, 12)]:
        if trained == 12:
            seek(small, name, 1, 10)
        error = train_until_error(job, source, steps_in_flight=4)
        assert (error.partition, error.offset, partitions(job)["1"]["offset"]) == ("1", offset, offset)
        assert counts(table, 12) == [1] * trained + [0] * (12 - trained)


def test_retention_raises_only_for_events_that_the_job_has_missed(small, name, broker):
    broker.send(name, [0], 2)
    broker.expire(name, 2)
    broker.send(name, [1, "bad"], 2)
    table, job = counter(small, name), small.job(name, 1)
    source = es.Kafka(broker.address, name, int, QUICK)
    assert train_until_error(job, source).offset == 9
    broker.expire(name, 2)
    broker.send(name, [2, "bad"], 2)
    error = train_until_error(job, source)
    assert (error.partition, error.offset) == ("2", 9) and "retention" in str(error)
    seek(small, name, *str(error).rstrip("`").split()[-2:])
    assert train_until_error(job, source).offset == 18
    assert counts(table, 3) == [0, 1, 1]


def test_a_file_that_was_deleted_too_early_raises(small, name, tmp_path):
    write(tmp_path / "a", [0, "bad", 1])
    table, job, source = counter(small, name), small.job(name, 1), es.Files(tmp_path, int)
    train_until_error(job, source)
    (tmp_path / "a").unlink()
    error = train_until_error(job, source)
    assert (error.partition, error.offset) == ("a", 2) and "deleted" in str(error)
    seek(small, name, "a", "end")
    with Team(job, source).start(0) as team:
        team.until(lambda: not partitions(job))
    assert counts(table, 2) == [1, 0]


def test_a_running_worker_follows_a_seek(small, name):
    job, log = small.job(name, 1), Log(a=range(10_000))
    with job.worker(0) as worker:
        batches = es.Stream(log, 1).batches(worker)
        assert next(batches) == [0]
        seek(small, name, "a", 90_000)
        worker.tick()
        listings = log.listings
        until(lambda: log.listings > listings + 1)
        assert partitions(job)["a"]["offset"] == 90_000
        # The event after the first may have been read already.
        if (batch := next(batches)) == [1]:
            worker.tick()
            batch = next(batches)
        assert batch == [9000]


def test_the_next_batch_is_decoded_during_the_tick_and_not_after_it(small, name, tmp_path):
    write(tmp_path / "a", range(9))
    job, began, decoded = small.job(name, 2), threading.Event(), []

    def decode(line):
        if line == b"1":
            began.set()
            until(lambda: clocks(job) == [1, 1])
            time.sleep(0.05)
        return decoded.append(int(line))

    with job.worker(0) as worker, job.worker(1) as other, ThreadPoolExecutor(1) as pool:
        batches = es.Stream(es.Files(tmp_path, decode), 1).batches(worker)
        next(batches)
        has_begun = pool.submit(lambda: (began.wait(30), other.tick()))
        worker.tick()
        assert decoded == [0, 1] and has_begun.result()[0]


def test_a_forgotten_loop_does_not_keep_its_worker(small, name):
    worker = small.job(name, 1).worker(0)
    for _ in itertools.islice(es.Stream(Log(a=range(9)), 1).batches(worker), 2):
        worker.tick()
    worker = weakref.ref(worker)
    assert worker() is None


def test_a_new_loop_continues_from_the_last_tick(small, name):
    job, log = small.job(name, 1), Log(a=range(9))
    stream = es.Stream(log, 2, 0, micro_batches=2, collate=tuple)
    with job.worker(0) as worker:
        for _ in es.Partitions([range(1)], 1).batches(worker):
            worker.tick()
        assert next(stream.batches(worker)) == [(0, 1), (2, 3)]
        batches = stream.batches(worker)
        assert next(batches) == [(0, 1), (2, 3)]
        worker.tick()
        assert next(batches) == [(4, 5), (6, 7)]
        with pytest.raises(RuntimeError, match="after each batch"):
            next(batches)
        assert next(stream.batches(worker)) == [(4, 5), (6, 7)]
        log.identity = "another"
        with pytest.raises(es.Conflict):
            next(es.Stream(log, 2).batches(worker))


def test_an_outage_of_the_source_is_retried_up_to_a_deadline(small, name, monkeypatch):
    table, job, log = counter(small, name), small.job(name, 1), Log(a=[0])
    with pytest.raises(ConnectionError, match="down"), Team(job, log).start(0) as team:
        team.until(lambda: is_trained(job, 1))
        log.error, listings = ConnectionError("down"), log.listings
        team.until(lambda: log.listings > listings + 2)
        log.error, log.partitions["b"] = None, [1]
        team.until(lambda: counts(table, 2) == [1, 1])
        monkeypatch.setattr(watch, "OUTAGE_SECONDS", 0.1)
        log.error = ConnectionError("down")
        team.futures[0].exception(60)
    assert counts(table, 2) == [1, 1]


@pytest.mark.parametrize("reply", [([1], {}), ([1], {"b": 10}), ([1, 2], {"a": 20})])
def test_a_reader_that_breaks_the_protocol_raises(small, name, monkeypatch, reply):
    monkeypatch.setattr(LogReader, "read", lambda reader, _: reply if reader.offsets else ([], {}))
    with small.job(name, 1).worker(0) as worker, pytest.raises(RuntimeError, match="return at most"):
        next(es.Stream(Log(a=[1]), 1).batches(worker))


def work(endpoints, address, workers, rank, fate):
    """A fate is None, or the batch and the delay after its push at which the worker gets SIGKILL."""
    watch.SYNC_SECONDS = SYNC_SECONDS
    stream = es.Stream(es.Kafka(address, "clicks", int, QUICK), 8, 0.01)
    with es.connect(endpoints).job("clicks", workers, on_dead_worker="continue", lease=1.0).worker(rank) as worker:
        for at, batch in enumerate(stream.batches(worker)):
            push(worker, batch)
            if fate and fate[0] == at:
                threading.Timer(fate[1], os.kill, (os.getpid(), signal.SIGKILL)).start()
            worker.tick()


def test_each_event_counts_once_through_kills_a_resize_and_a_restore(binary, broker, tmp_path):
    generator, context, running, sent = random.Random(0), multiprocessing.get_context("forkserver"), {}, 0

    def start(workers, rank, is_doomed=False):
        fate = (generator.randrange(4), generator.choice([0, 0.001, 0.004])) if is_doomed else None
        running[rank] = context.Process(target=work, args=(cluster.endpoints, broker.address, workers, rank, fate))
        running[rank].start()

    def stop():
        for process in running.values():
            process.kill()
            process.join()

    def send():
        nonlocal sent
        broker.send("clicks", range(sent, sent + 20))
        sent += 20

    def send_until_killed(rank):
        until(lambda: (table.size() > sent - 200 and send()) or not running[rank].is_alive())
        assert running[rank].exitcode == -signal.SIGKILL

    def check():
        until(lambda: min(counts(table, sent)) >= 1 and is_trained(cluster.job("clicks", 1), 4))
        assert counts(table, sent) == [1] * sent

    with es.local(3, 2) as cluster, contextlib.ExitStack() as cleanup:
        cleanup.callback(stop)
        table = counter(cluster, "clicks")
        send()
        start(2, 0)
        for _ in range(3):
            start(2, 1, is_doomed=True)
            send_until_killed(1)
        start(2, 1)
        send()
        cluster.checkpoint(tmp_path.as_uri(), "middle")
        send()
        cluster.kill_node(cluster.routing()["meta_leader"])
        send()
        check()
        stop()
        for rank in range(3):
            start(3, rank, is_doomed=rank == 2)
        send_until_killed(2)
        # The others take over its partitions once its lease has ended.
        check()
        stop()
        cluster.restore(tmp_path.as_uri(), "middle")
        table = cluster.table("clicks")
        assert counts(table, sent)[-1] == 0
        start(1, 0)
        check()
