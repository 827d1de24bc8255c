"""A stream's job through faults and changes of its source. Event i adds 1 to row i."""

import ctypes
import itertools

import pytest
from brokers import QUICK, Broker, FaultyBroker
from test_partitions import counter, push
from test_streams import (
    Log,
    LogReader,
    Stoppable,
    Team,
    counts,
    frequent_syncs,  # noqa: F401
    is_trained,
    partitions,
    seek,
    train_until_error,
    write,
)

import evershard as es
from evershard._data.stream import feed, files, watch
from evershard._data.stream import source as sources


def train(job, source, events):
    """One run of a worker, which ends after this many events."""
    with job.worker(0) as worker:
        for batch in es.Stream(Stoppable(source), 100, 0.01).batches(worker):
            push(worker, batch)
            worker.tick()
            if (events := events - len(batch)) <= 0:
                return


@pytest.fixture
def syncs(monkeypatch):
    """Waits for a few more exchanges with the job."""
    count, original = itertools.count(), watch.Sync._sync
    done = [0]

    def counted(sync):
        try:
            original(sync)
        finally:
            done[0] = next(count)

    def wait(team):
        before = done[0]
        team.until(lambda: done[0] > before + 5)

    monkeypatch.setattr(watch.Sync, "_sync", counted)
    return wait


class Unchecked:
    """Stores offsets without fingerprints, as release 0.3.0 did."""

    def __init__(self, source):
        self.identity, self._source = source.identity, source

    def open(self):
        reader, plain = self._source.open(), Unchecked(self._source)
        for method in ("partitions", "assign", "read", "close"):
            setattr(plain, method, getattr(reader, method))
        return plain


def test_a_replaced_file_raises_after_a_restart_and_a_restore_until_a_seek(binary, tmp_path):
    (directory := tmp_path / "events").mkdir()
    write(directory / "a", range(10, 15))
    with es.local(1, 1, durability="memory") as cluster:
        counter(cluster, "job")
        job, source = cluster.job("job", 1), es.Files(directory, int)
        train(job, source, 5)
        cluster.checkpoint(tmp_path.as_uri(), "saved")
        (directory / "a").unlink()
        write(directory / "a", range(20, 25))
        assert "rewritten or replaced" in str(train_until_error(job, source))
        cluster.restore(tmp_path.as_uri(), "saved")
        assert "rewritten or replaced" in str(train_until_error(job, source))
        # A failed worker holds its partitions until its lease ends.
        job.worker(0).leave()
        seek(cluster, "job", "a", 0)
        (directory / "a").write_text("20\n")
        train(job, source, 1)
        assert is_trained(job, 1)
        assert counts(cluster.table("job"), 22)[10:] == [1] * 5 + [0] * 5 + [1, 0]


def test_a_file_that_lost_untrained_lines_raises(small, name, tmp_path):
    write(tmp_path / "a", [0, "bad", 1])
    table, job, source = counter(small, name), small.job(name, 1), es.Files(tmp_path, int)
    train_until_error(job, source)
    (tmp_path / "a").write_text("0\n")
    error = train_until_error(job, source)
    assert "truncated" in str(error)
    seek(small, name, *str(error).rstrip("`").split()[-2:])
    write(tmp_path / "a", [2])
    train(job, source, 1)
    assert is_trained(job, 1) and counts(table, 3) == [1, 0, 1]


def test_a_renamed_file_raises_at_every_restart_until_that_is_undone(small, name, tmp_path):
    write(tmp_path / "a", [0, 1])
    table, job, source = counter(small, name), small.job(name, 1), es.Files(tmp_path, int)
    train(job, source, 2)
    (tmp_path / "a").rename(tmp_path / "b")
    for _ in range(2):
        assert "a was renamed or linked to b" in str(train_until_error(job, source))
    (tmp_path / "b").rename(tmp_path / "a")
    write(tmp_path / "a", [2])
    train(job, source, 1)
    assert list(partitions(job)) == ["a"] and counts(table, 3) == [1, 1, 1]


def test_forgotten_files_continue_when_they_return_after_a_restart(small, name, tmp_path, syncs, monkeypatch):
    monkeypatch.setattr(feed, "FORGET_SECONDS", 3600)
    table, job, source = counter(small, name), small.job(name, 1), es.Files(tmp_path, int)
    for at in range(3):
        write(tmp_path / str(at), [at])
    train(job, Unchecked(source), 3)
    with Team(job, source).start(0, 1) as team:
        syncs(team)
        syncs(team)
        for at in range(3):
            (tmp_path / str(at)).rename(tmp_path / f".{at}")
        team.until(lambda: not partitions(job))
    for at in range(3):
        write(tmp_path / f".{at}", [3 + at])
        (tmp_path / f".{at}").rename(tmp_path / str(at))
    with Team(job, source).start(0, 1) as team:
        team.until(lambda: is_trained(job, 3))
    assert counts(table, 6) == [1] * 6


def test_a_partition_without_a_fingerprint_is_forgotten_late_and_continues_when_it_returns(
    small, name, syncs, monkeypatch
):
    monkeypatch.setattr(feed, "FORGET_SECONDS", 3600)
    table, job, log = counter(small, name), small.job(name, 1), Log(a=[0])
    with Team(job, log).start(0) as team:
        team.until(lambda: is_trained(job, 1))
        del log.partitions["a"]
        syncs(team)
        log.partitions["a"] = [0, 1]
        team.until(lambda: counts(table, 2)[1])
        monkeypatch.setattr(feed, "FORGET_SECONDS", 0)
        del log.partitions["a"]
        team.until(lambda: not partitions(job))
        log.partitions["a"] = [0, 1, 2]
        team.until(lambda: counts(table, 3)[2] and is_trained(job, 1))
        del log.partitions["a"]
        team.until(lambda: not partitions(job))
    assert counts(table, 3) == [1, 1, 1]
    with pytest.raises(es.StreamError, match=r"trained up to offset 30 and deleted.*an end of 10"):
        train(job, Log(a=[3]), 1)


@pytest.mark.parametrize("events, match", [([*range(399), 400], "rewritten"), (range(350), "truncated")])
def test_a_forgotten_file_that_returns_with_other_lines_raises(small, name, tmp_path, monkeypatch, events, match):
    monkeypatch.setattr(files, "COPY_SECONDS", 0)
    table, job, source = counter(small, name), small.job(name, 1), es.Files(tmp_path, int)
    write(tmp_path / "a", range(400))
    train(job, source, 400)
    (tmp_path / "a").unlink()
    with Team(job, source).start(0) as team:
        team.until(lambda: not partitions(job))
    write(tmp_path / "a", events)
    with pytest.raises(es.StreamError, match=f"{match}.*job seek JOB a 0"):
        train(job, source, 1)
    assert counts(table, 400) == [1] * 400


def test_a_partition_that_its_worker_sees_late_is_waited_for(small, name, monkeypatch, caplog):
    monkeypatch.setattr(feed, "LATE_SECONDS", 3600)
    monkeypatch.setattr(sources, "WARN_SECONDS", 0.1)
    table, job, early, late = counter(small, name), small.job(name, 2), Log(a=[], b=[0]), Log(a=[])
    with Team(job, early).start(0) as first:
        first.until(lambda: "b" in partitions(job))
        with Team(job, late).start(1) as second:
            second.until(lambda: "this host does not see it" in caplog.text)
            late.partitions["b"] = [0]
            second.until(lambda: is_trained(job, 2))
    assert counts(table, 1) == [1]


def test_a_directory_may_be_away_for_a_while(small, name, tmp_path, syncs):
    (directory := tmp_path / "events").mkdir()
    write(directory / "a", [0])
    table, job = counter(small, name), small.job(name, 1)
    with Team(job, es.Files(directory, int)).start(0) as team:
        team.until(lambda: is_trained(job, 1))
        directory.rename(tmp_path / "away")
        syncs(team)
        write(tmp_path / "away" / "a", [1])
        (tmp_path / "away").rename(directory)
        team.until(lambda: counts(table, 2) == [1, 1])


def test_a_full_stream_resumes_after_its_partitions_were_replaced(binary, monkeypatch):
    def read(reader, count):
        names = [name for name, offset in reader.offsets.items() if not offset][:count]
        reader.offsets.update(dict.fromkeys(names, 10))
        return names, dict.fromkeys(names, 10)

    monkeypatch.setattr(LogReader, "read", read)
    with es.local(1, 1, durability="memory") as cluster:
        for prefix, count in [("old", 400), ("new", watch.PARTITIONS_MAX)]:
            log, seen = Log(**{f"{prefix}{at}": [0] for at in range(count)}), []
            with cluster.job("job", 1).worker(0) as worker:
                for batch in es.Stream(Stoppable(log), count, 0).batches(worker):
                    worker.tick()
                    if len(seen := seen + batch) >= count:
                        break
            assert sorted(seen) == sorted(log.partitions)


def test_a_stream_restarts_with_several_pages_and_is_refused_past_its_limit(small, name):
    table, job = counter(small, name), small.job(name, 1)
    log = Log(**{f"{at:0255}": [] for at in range(watch.PARTITIONS_MAX + 100)})
    for event in (0, 1):
        log.partitions["0" * 255].append(event)
        train(job, log, 1)
    assert counts(table, 2) == [1, 1]
    log.partitions = dict.fromkeys(map(str, range(2**19 + 1)), ())
    with pytest.raises(es.InvalidArgument, match="at most 524288 partitions, and its source lists 524289"):
        train(job, log, 1)
    es.ctl.run(small, "job", "remove", name, "--yes")


def test_trained_files_are_neither_reported_nor_read_until_they_change(small, name, tmp_path, monkeypatch, syncs):
    reported, assigned, report, resume = [], [], watch.Sync._report, feed._Guarded.resume
    monkeypatch.setattr(watch.Sync, "_report", lambda sync, *given: (reported.extend(given[0]), report(sync, *given)))
    monkeypatch.setattr(feed._Guarded, "resume", lambda reader, at: (assigned.append(set(at)), resume(reader, at)))
    for module in (watch, feed):
        monkeypatch.setattr(module, "PARTITIONS_MAX", 3)
    for event in range(20):
        write(tmp_path / str(event), [event])
    table, job = counter(small, name), small.job(name, 1)
    with Team(job, es.Files(tmp_path, int)).start(0) as team:
        team.until(lambda: is_trained(job, 20) and not assigned[-1])
        syncs(team)
        del reported[:], assigned[:]
        write(tmp_path / "7", [20])
        team.until(lambda: counts(table, 21) == [1] * 21)
        assert set(reported) == set().union(*assigned) == {"7"}
        team.start(1).until(lambda: [one["rank"] for one in partitions(job).values()].count(1) == 10)
        for event in range(20):
            write(tmp_path / str(event), [event])
        team.until(lambda: counts(table, 21) == [2] * 20 + [1])


def test_a_topic_of_the_same_name_raises_after_a_restart(small, name, enter):
    table, job, old, new = counter(small, name), small.job(name, 1), enter(Broker()), enter(Broker())
    old.send(name, [0, 1], 0)
    new.send(name, [2, 3, 4], 0)
    train(job, es.Kafka(old.address, name, int, QUICK), 2)
    source = es.Kafka(new.address, name, int, QUICK)
    error = train_until_error(job, source)
    assert (error.partition, error.offset) == ("0", 2) and "recreated" in str(error)
    job.worker(0).leave()
    seek(small, name, 0, 0)
    train(job, source, 3)
    assert counts(table, 5) == [1] * 5


def test_a_new_job_starts_at_the_end_and_its_restart_at_its_offsets(small, name, enter):
    table, job, mock = counter(small, name), small.job(name, 1), enter(Broker())
    mock.send(name, [0, 1], 0)
    source = es.Kafka(mock.address, name, int, QUICK, start="end")
    with Team(job, source).start(0) as team:
        team.until(lambda: len(partitions(job)) == 4)
        mock.send(name, [2, 3])
        team.until(lambda: counts(table, 4)[2:] == [1, 1])
    mock.send(name, [4, 5, 6])
    with Team(job, source).start(0) as team:
        team.until(lambda: all(counts(table, 7)[4:]))
    assert counts(table, 7) == [0, 0, 1, 1, 1, 1, 1]


def test_a_job_starts_while_a_partition_has_no_leader(small, name, enter, monkeypatch):
    mock = enter(FaultyBroker())
    mock.send(name, [0], 0)
    mock.send(name, [1, 2], 1)
    mock.call("partition_delete_records", name, 1, ctypes.c_int64(1))
    # The mock crashes if a partition loses its leader while a consumer fetches from it.
    mock.call("partition_set_leader", name, 1, -1)
    table, job, source = counter(small, name), small.job(name, 1), es.Kafka(mock.address, name, int, QUICK)
    with monkeypatch.context() as patch, pytest.raises(es.Unavailable, match="partition 1 of"):
        patch.setattr(sources, "FAULT_SECONDS", 0)
        train(job, source, 2)
    with Team(job, source).start(0) as team:
        team.until(lambda: counts(table, 1) == [1])
        mock.call("partition_set_leader", name, 1, 1)
        team.until(lambda: counts(table, 3)[2])
    assert counts(table, 3) == [1, 0, 1]
