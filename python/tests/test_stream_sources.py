"""The readers of `es.Files` and `es.Kafka`, without a cluster."""

import contextlib
import gzip
import os
import pickle
import random
import socket
import time

import pytest
from brokers import QUICK, Broker

import evershard as es
from evershard._data.stream import files, kafka


@pytest.fixture(scope="module")
def broker():
    return Broker()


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


def test_an_old_line_without_a_newline_warns(tmp_path):
    (tmp_path / "a").write_text("1\n2")
    os.utime(tmp_path / "a", (0, 0))
    reader = opened(es.Files(tmp_path, int))
    with pytest.warns(UserWarning, match=r"offset 2 .* no newline") as warned:
        assert [available(reader)[0] for _ in range(3)] == [[1], [], []]
    assert len(warned) == 1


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


def test_a_wrong_topic_address_or_config_is_named(broker, monkeypatch):
    with pytest.raises(es.Unavailable, match=r"'typo'.*Unknown topic"):
        opened(es.Kafka(broker.address, "typo"))
    monkeypatch.setattr(kafka, "REQUEST_SECONDS", 0.1)
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        with pytest.raises(es.Unavailable, match=address):
            opened(es.Kafka(address, "any", config=QUICK))
    for key, value in [("auto.offset.reset", "latest"), ("enable.auto.commit", True), ("no.such.key", 1)]:
        with pytest.raises(es.InvalidArgument, match=key):
            es.Kafka(broker.address, "any", config={key: value}).open()
    es.Kafka(broker.address, "any", config={"enable.auto.commit": False}).open().close()
