"""The readers of `es.Files` and `es.Kafka`, without a cluster."""

import bz2
import contextlib
import ctypes
import datetime
import errno
import gzip
import io
import lzma
import os
import pickle
import random
import socket
import tarfile
import time
import zipfile
import zlib

import pytest
from brokers import QUICK, Broker, FaultyBroker

import evershard as es
from evershard._data.stream import files, kafka
from evershard._data.stream import source as sources
from evershard._data.stream.source import Position, Stored


@pytest.fixture(scope="module")
def broker():
    with Broker() as mock:
        yield mock


@pytest.fixture(scope="module")
def faulty():
    with FaultyBroker(2) as mock:
        yield mock


def append(path, data):
    with path.open("ab") as file:
        file.write(data)


def opened(source, offsets=None):
    reader = source.open()
    listed = reader.partitions()
    reader.assign(offsets or {name: first for name, (first, _) in listed.items()})
    return reader


def available(reader, count=3):
    """Lists the files, and reads all that they have."""
    reader.partitions()
    events, offsets = [], {}
    while any(read := reader.read(count)):
        assert len(read[0]) <= count
        events += read[0]
        offsets.update(read[1])
    return events, offsets


def read_until(reader, events, offsets, is_done):
    deadline = time.monotonic() + 30
    while not is_done():
        assert time.monotonic() < deadline
        more, advanced = reader.read(3)
        events += more
        offsets.update(advanced)
        time.sleep(0.001)


@pytest.mark.parametrize("seed", range(5))
def test_each_line_is_read_once_however_files_grow_and_readers_change(tmp_path, monkeypatch, seed):
    monkeypatch.setattr(files, "CHUNK_BYTES", 16)
    generator, source = random.Random(seed), es.Files(tmp_path, int)
    lines = [b"%d" % at + generator.choice([b"\n", b"\r\n", b"\n\n", b"\r\n\r\n"]) for at in range(300)]
    rest = {f"{at}.txt": b"\xef\xbb\xbf" * (at == 0) + b"".join(lines[at::3]) for at in range(3)}
    reader, events, offsets = source.open(), [], dict.fromkeys(rest, 0)
    reader.assign(offsets)
    while any(rest.values()):
        name, size = generator.choice(list(rest)), generator.randrange(1, 40)
        append(tmp_path / name, rest[name][:size])
        rest[name] = rest[name][size:]
        reader.partitions()
        more, advanced = reader.read(generator.randrange(1, 9))
        events += more
        offsets.update(advanced)
        if generator.random() < 0.3:
            reader = generator.choice([reader, source.open()])
            reader.assign(offsets)
    more, advanced = available(reader)
    assert sorted(events + more) == list(range(300))
    assert {**offsets, **advanced} == {name: end for name, (_, end) in reader.partitions().items()}


def test_files_are_chosen_by_name_and_read_in_its_order(tmp_path):
    for name in ("b.txt", "a/1.txt", "c.csv", ".d.txt", "_e.txt", "_temporary/f.txt"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(name + "\n")
    assert available(opened(es.Files(tmp_path, pattern="*.txt")))[0] == [b"a/1.txt", b"b.txt"]
    with pytest.raises(es.InvalidArgument, match="not a directory"):
        es.Files(tmp_path / "b.txt").open()
    (tmp_path / os.fsdecode(b"\xff")).touch()
    with pytest.raises(es.InvalidArgument, match="not UTF-8"):
        opened(es.Files(tmp_path))


@pytest.mark.parametrize("decode", [int, lambda line: next(iter([int(line)] if line.isdigit() else []))])
def test_a_bad_line_raises_after_the_lines_before_it(tmp_path, decode):
    (tmp_path / "a").write_bytes(b"1\r\n\n2\nbad\n3\n")
    reader = opened(es.Files(tmp_path, decode))
    assert reader.read(9) == ([1, 2], {"a": 6})
    with pytest.raises(es.StreamError, match="job seek JOB a 10") as raised:
        reader.read(9)
    copy = pickle.loads(pickle.dumps(raised.value))
    assert (copy.partition, copy.offset, str(copy)) == ("a", 6, str(raised.value))


@pytest.mark.parametrize(
    ("change", "match"),
    [
        (lambda path: path.write_text("1\n"), "truncated"),
        (lambda path: path.write_text("3\n4\n5\n"), "rewritten"),
        (lambda path: (path.write_text("3\n2\n"), os.utime(path, (0, 0))), "rewritten"),
        (lambda path: path.rename(path.with_name("b")), "a was renamed or linked to b"),
        (lambda path: path.with_name("latest").symlink_to(path), "a was renamed or linked to latest"),
        (lambda path: append(path, b"9" * 200), "line has more than"),
    ],
)
def test_a_change_that_would_skip_or_repeat_lines_raises(tmp_path, monkeypatch, change, match):
    monkeypatch.setattr(files, "CHUNK_BYTES", 16)
    monkeypatch.setattr(files, "LINE_BYTES_MAX", 100)
    (tmp_path / "a").write_text("1\n2\n")
    reader = opened(es.Files(tmp_path))
    assert available(reader)[0] == [b"1", b"2"]
    change(tmp_path / "a")
    with pytest.raises(es.StreamError, match=match):
        available(reader)


def test_a_longer_copy_may_replace_a_file_and_a_new_file_may_reuse_an_inode(tmp_path):
    (tmp_path / "a").write_text("1\n")
    reader = opened(es.Files(tmp_path, int))
    available(reader)
    (tmp_path / ".a").write_text("1\n2\n")
    (tmp_path / ".a").replace(tmp_path / "a")
    assert available(reader) == ([2], {"a": 4})
    (tmp_path / "a").rename(tmp_path / "b")
    (tmp_path / "b").write_text("3\n4\n")
    assert reader.partitions() == {"b": (0, 4)}


@pytest.mark.parametrize(
    ("data", "offset", "match"),
    [(gzip.compress(b"1\n"), 0, "gzip"), ("1\n".encode("utf-16"), 0, "UTF-16"), (b"123\n4\n", 1, "a line.* a 4")],
    ids=["gzip", "utf-16", "offset"],
)
def test_what_is_no_line_raises(tmp_path, data, offset, match):
    (tmp_path / "a").write_bytes(data)
    with pytest.raises(es.StreamError, match=match):
        available(opened(es.Files(tmp_path), {"a": offset}))


def archive(kind):
    packed = io.BytesIO()
    if kind == "zip":
        with zipfile.ZipFile(packed, "w") as file:
            file.writestr("a", "1\n")
    else:
        with tarfile.open(fileobj=packed, mode="w") as file:
            file.addfile(tarfile.TarInfo("a"))
    return packed.getvalue()


def test_compressed_files_raise_and_text_that_begins_like_one_does_not(tmp_path):
    packed = {
        "bzip2": bz2.compress(b"1\n"),
        "xz": lzma.compress(b"1\n"),
        "LZMA": lzma.compress(b"1\n", lzma.FORMAT_ALONE),
        "zstd": bytes.fromhex("28b52ffd0458110000310a"),
        "7-Zip": bytes.fromhex("377abcaf271c00040a"),
        "zip": archive("zip"),
        "tar": archive("tar"),
    }
    for kind, data in packed.items():
        (tmp_path / "a").write_bytes(data)
        with pytest.raises(es.StreamError, match=f"the file is (a )?{kind}"):
            available(opened(es.Files(tmp_path)))
    for line in (b"BZh91,1", b"PK,1", b"7z,1", b"x" * 257 + b"ustar"):
        (tmp_path / "a").write_bytes(line + b"\n")
        assert available(opened(es.Files(tmp_path)))[0] == [line]


LINES = b"".join(b"%05d\n" % number for number in range(1000))


def trained(directory, name, data):
    """Writes and reads a file, and returns what a job would store."""
    (directory / name).write_bytes(data)
    reader = opened(es.Files(directory), {name: 0})
    available(reader, 100)
    return Stored(7, name, len(data), len(data), False, reader.take_fingerprints()[name])


def resumed(source, name, offset, fingerprint):
    reader = source.open()
    reader.partitions()
    reader.resume({name: Position(offset, fingerprint)})
    return reader


def test_a_stored_fingerprint_stays_valid_and_covers_both_ends_of_what_was_trained(tmp_path):
    stored = trained(tmp_path, "a", LINES)
    assert stored.fingerprint[1] == zlib.crc32(LINES[:1024]) << 32 | zlib.crc32(LINES[-1024:])
    append(tmp_path / "a", b"-1\n")
    assert available(resumed(es.Files(tmp_path, int), "a", len(LINES), stored.fingerprint))[0] == [-1]
    for data in (b"9" + LINES[1:], LINES[:-2] + b"0\n", LINES[:-6]):
        (tmp_path / "a").write_bytes(data)
        with pytest.raises(es.StreamError, match=r"replaced.*job seek JOB a 0"):
            available(resumed(es.Files(tmp_path), "a", len(LINES), stored.fingerprint))


def recognized(directory, stored, reader=None):
    reader = reader or es.Files(directory).open()
    return reader.recognize(list(reader.partitions()), [], [stored])


def test_a_returning_file_is_told_from_a_new_one_of_its_name(tmp_path, monkeypatch):
    stored, reader = trained(tmp_path, "a", LINES), es.Files(tmp_path).open()
    cases = [(b"", {}), (LINES[:2000], {}), (LINES, {"a": stored}), (LINES + b"1\n", {"a": stored})]
    for data, expected in [*cases, (b"1\n", {"a": None}), (LINES[:-2] + b"0\n", {"a": stored})]:
        (tmp_path / "a").write_bytes(data)
        assert recognized(tmp_path, stored, reader) == expected
    monkeypatch.setattr(files, "COPY_SECONDS", 0)
    (tmp_path / "a").write_bytes(LINES[:2000])
    assert recognized(tmp_path, stored, reader) == {"a": stored}


@pytest.mark.parametrize(
    ("data", "appended", "is_touched", "refusal"),
    [
        (LINES, b"", False, "a was renamed or linked to b"),
        (LINES, b"1\n", True, "a was renamed or linked to b"),
        (LINES, b"", True, "trained bytes of the deleted file a"),
        (b"id\n", b"1\n", True, None),
    ],
    ids=["renamed", "renamed and grown", "a copy with the same inode", "only the same header and inode"],
)
def test_a_renamed_file_is_told_from_a_similar_one(tmp_path, data, appended, is_touched, refusal):
    stored = trained(tmp_path, "a", data)
    (tmp_path / "a").rename(tmp_path / "b")
    if is_touched:
        append(tmp_path / "b", appended)
        os.utime(tmp_path / "b", (0, 0))
    if refusal:
        with pytest.raises(es.StreamError, match=refusal):
            recognized(tmp_path, stored)
    else:
        assert recognized(tmp_path, stored) == {"b": None}


def test_a_file_that_cannot_be_read_is_retried_up_to_a_deadline(tmp_path, monkeypatch):
    def stale(*_, **__):
        raise OSError(errno.ESTALE, "stale handle")

    (tmp_path / "a").write_text("1\n")
    reader = opened(es.Files(tmp_path, int))
    with monkeypatch.context() as patch:
        patch.setattr(files, "open", stale, raising=False)
        assert available(reader)[0] == []
        patch.setattr(sources, "FAULT_SECONDS", 0)
        with pytest.raises(OSError, match="stale handle"):
            available(reader)
    assert available(reader)[0] == [1]


def test_an_old_line_without_a_newline_is_logged(tmp_path, caplog):
    (tmp_path / "a").write_text("1\n2")
    os.utime(tmp_path / "a", (0, 0))
    reader = opened(es.Files(tmp_path, int))
    assert [available(reader)[0] for _ in range(3)] == [[1], [], []]
    (message,) = caplog.messages
    assert "offset 2" in message and "no newline" in message


def test_offsets_pass_transaction_markers(broker):
    producer = broker.kafka.Producer({"bootstrap.servers": broker.address, "transactional.id": "a", "log_level": 0})
    producer.init_transactions(30)
    for value in (b"a", None):
        producer.begin_transaction()
        producer.produce("marked", value, partition=1)
        producer.commit_transaction(30)
    with contextlib.closing(opened(es.Kafka([broker.address], "marked", config=QUICK))) as reader:
        # Older mocks write no markers.
        events, offsets, (_, end) = [], {}, reader.partitions()["1"]
        read_until(reader, events, offsets, lambda: offsets.get("1") == end)
    assert events == [b"a", None] and offsets == {"1": end}


def test_a_bad_message_raises_after_the_messages_before_it(broker):
    broker.send("bad", [1, 2, 3, 4, "bad", 5], 2)
    events, offsets = [], {}
    reader = opened(es.Kafka(broker.address, "bad", int, QUICK), {"2": 1})
    with contextlib.closing(reader), pytest.raises(es.StreamError, match="job seek JOB 2 5") as raised:
        read_until(reader, events, offsets, lambda: False)
    assert (events, offsets, raised.value.partition, raised.value.offset) == ([2, 3, 4], {"2": 4}, "2", 4)
    assert isinstance(raised.value.__cause__, ValueError)


def test_an_offset_past_the_end_raises(broker):
    broker.send("short", [1], 0)
    reader = opened(es.Kafka(broker.address, "short", config=QUICK), {"0": 7})
    with contextlib.closing(reader), pytest.raises(es.StreamError, match=r"partition 0, offset 7: .*no longer have"):
        read_until(reader, [], {}, lambda: False)


def consumed(reader, count):
    """Reads `count` events of partition 0, and returns them and the position after them."""
    events, offsets = [], {}
    read_until(reader, events, offsets, lambda: len(events) >= count)
    return events, ("0", offsets["0"], reader.take_fingerprints()["0"])


def test_a_mirror_continues_at_an_offset_and_a_topic_with_other_messages_raises(broker, faulty):
    for mock, topic, values in [(broker, "first", "12"), (faulty, "mirror", "123"), (faulty, "other", "134")]:
        for value in values:
            mock.producer.produce(topic, value, partition=0, timestamp=1000)
        assert mock.producer.flush(30) == 0
    with contextlib.closing(opened(es.Kafka(broker.address, "first", int, QUICK))) as reader:
        _, position = consumed(reader, 2)
    with contextlib.closing(resumed(es.Kafka(faulty.address, "mirror", int, QUICK), *position)) as reader:
        assert consumed(reader, 1)[0] == [3]
    reader = resumed(es.Kafka(faulty.address, "other", int, QUICK), *position)
    with contextlib.closing(reader), pytest.raises(es.StreamError, match=r"offset 2: .*not the trained one.*JOB 0 0"):
        consumed(reader, 1)


def test_a_recreated_topic_raises_although_its_messages_are_equal(faulty):
    def send():
        for value in "12":
            faulty.producer.produce("again", value, partition=0, timestamp=1000)
        assert faulty.producer.flush(30) == 0

    send()
    topic = es.Kafka(faulty.address, "again", int, QUICK)
    with contextlib.closing(opened(topic)) as running:
        _, position = consumed(running, 2)
        faulty.recreate("again")
        send()
        running.partitions()
        with contextlib.closing(resumed(topic, *position)) as restarted:
            for reader in (running, restarted):
                with pytest.raises(es.StreamError, match="deleted and created again"):
                    reader.read(1)


@pytest.mark.parametrize("is_listed", [True, False])
def test_retention_may_delete_the_last_trained_message(faulty, is_listed):
    topic = es.Kafka(faulty.address, name := f"expired-{is_listed}", int, QUICK)
    faulty.send(name, [1], 0)
    with contextlib.closing(opened(topic)) as reader:
        _, (_, offset, fingerprint) = consumed(reader, 1)
        reader.assign({})
        faulty.send(name, [2], 0)
        faulty.call("partition_delete_records", name, 0, ctypes.c_int64(1))
        if is_listed:
            assert reader.partitions()["0"] == (1, 2)
        reader.resume({"0": Position(offset, fingerprint)})
        assert consumed(reader, 1)[0] == [2]


def test_a_retriable_fetch_error_is_outlasted_up_to_a_deadline(faulty, monkeypatch):
    faulty.send("flaky", [1, 2], 0)
    topic = es.Kafka(faulty.address, "flaky", int, {**QUICK, "fetch.error.backoff.ms": 10})
    faulty.fail_fetches("flaky", 0, faulty.kafka.KafkaError.REQUEST_TIMED_OUT, faulty.kafka.KafkaError.UNKNOWN)
    with contextlib.closing(opened(topic)) as reader:
        assert consumed(reader, 2)[0] == [1, 2]
        monkeypatch.setattr(sources, "FAULT_SECONDS", 0)
        # The client may discard a reply, so the fault lasts.
        for _ in range(50):
            faulty.fail_fetches("flaky", 0, faulty.kafka.KafkaError.REQUEST_TIMED_OUT)
        with pytest.raises(es.StreamError, match="offset 2: the fetch failed"):
            consumed(reader, 1)


def test_a_broker_that_is_down_hides_only_its_partitions(enter, monkeypatch):
    mock = enter(FaultyBroker(2))
    mock.call("topic_create", "split", 2, 1)
    for partition in (0, 1):
        mock.call("partition_set_leader", "split", partition, partition + 1)
        mock.send("split", [1], partition)
    with contextlib.closing(opened(es.Kafka(mock.address, "split", int, QUICK))) as reader:
        monkeypatch.setattr(kafka, "REQUEST_SECONDS", 2)
        mock.send("split", [2], 0)
        ranges = reader._lister._ranges

        def silent_leader(numbers, seconds):
            if 1 in numbers:
                raise mock.kafka.KafkaException(mock.kafka.KafkaError(mock.kafka.KafkaError._TIMED_OUT))
            return ranges(numbers, seconds)

        # The metadata names a dead leader for a while.
        with monkeypatch.context() as patch:
            patch.setattr(reader._lister, "_ranges", silent_leader)
            assert (reader.partitions(), reader.unavailable) == ({"0": (0, 2), "1": (0, 1)}, {"1"})
        mock.call("broker_set_down", 2)
        assert (reader.partitions(), reader.unavailable) == ({"0": (0, 2), "1": (0, 1)}, {"1"})


def test_start_moves_the_first_offsets_once(faulty, monkeypatch):
    class Consumer(faulty.kafka.Consumer):
        def offsets_for_times(self, asked, timeout):
            """The mock says of every time that no event is that recent. Partition 0 has one, two hours ago."""
            found = super().offsets_for_times(asked, timeout)
            is_known = abs(asked[0].offset - 1000 * (now - 7200)) < 60_000
            return [type(one)("start", 0, 1) if is_known and not one.partition else one for one in found]

    now = time.time()
    monkeypatch.setattr(faulty.kafka, "Consumer", Consumer)
    faulty.send("start", [0, 1], 0)
    faulty.send("start", [2], 1)
    times = [now - 7200, datetime.timedelta(hours=2), datetime.datetime.fromtimestamp(now - 7200)]
    for start, expected in [("beginning", [0, 0]), *((one, [1, 1]) for one in times), ("end", [2, 1])]:
        with contextlib.closing(es.Kafka(faulty.address, "start", config=QUICK, start=start).open()) as reader:
            assert [reader.partitions()[name][0] for name in "01"] == expected, start
            if start == "end":
                faulty.send("start", [0], 0)
                assert reader.partitions()["0"] == (2, 3)
    for start in ("latest", 0, now * 1000, None, float("nan"), datetime.timedelta(hours=-1)):
        with pytest.raises(es.InvalidArgument, match="start must be"):
            es.Kafka(faulty.address, "start", start=start)


def test_a_reader_needs_no_permission_for_a_group(enter):
    mock, events = enter(FaultyBroker()), []
    mock.send("clicks", [0], 0)
    find_coordinator, refused = ctypes.c_int16(10), mock.kafka.KafkaError.GROUP_AUTHORIZATION_FAILED
    for _ in range(100):
        mock.call("push_request_errors", find_coordinator, ctypes.c_size_t(1), refused)
    with contextlib.closing(opened(es.Kafka(mock.address, "clicks", int, QUICK))) as reader:
        for count in (1, 2):
            read_until(reader, events, {}, lambda count=count: len(events) == count)
            mock.send("clicks", [count], 0)
    assert events == [0, 1]


def test_a_wrong_topic_address_or_config_is_named(broker, monkeypatch):
    reader = es.Kafka(broker.address, "typo").open()
    with contextlib.closing(reader), pytest.raises(es.Unavailable, match=r"'typo'.*Unknown topic"):
        reader.partitions()
    monkeypatch.setattr(kafka, "REQUEST_SECONDS", 0.1)
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        reader = es.Kafka(address, "any", config=QUICK).open()
        with contextlib.closing(reader), pytest.raises(es.Unavailable, match=address):
            reader.partitions()
    for key, value in [("auto.offset.reset", "latest"), ("enable.auto.commit", True), ("no.such.key", 1)]:
        with pytest.raises(es.InvalidArgument, match=key):
            es.Kafka(broker.address, "any", config={key: value}).open()
    es.Kafka(broker.address, "any", config={"enable.auto.commit": False}).open().close()
