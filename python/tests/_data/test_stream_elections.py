"""A Kafka stream whose last trained message is gone, and the positions that let it tell why."""

import contextlib
import zlib

import pytest
from brokers import QUICK, FaultyBroker
from test_stream_sources import consumed, opened, resumed

import evershard as es
from evershard._data.stream import kafka


@pytest.fixture(scope="module")
def faulty():
    with FaultyBroker() as mock:
        yield mock


def commit(broker, topic, values):
    """Writes a transaction to partition 0. Its marker is as invisible as a message that compaction has removed."""
    producer = broker.kafka.Producer({"bootstrap.servers": broker.address, "transactional.id": topic, "log_level": 0})
    producer.init_transactions(30)
    producer.begin_transaction()
    for value in values:
        producer.produce(topic, str(value), partition=0)
    producer.commit_transaction(30)


@pytest.mark.parametrize("is_lost", [True, False])
def test_the_epoch_tells_an_unclean_election_from_compaction(faulty, is_lost):
    """The mock cannot truncate, so a second topic stands for the first one after the election."""

    def elect():
        faulty.call("partition_set_leader", after, 0, 1)

    before = f"before-{is_lost}"
    after = f"after-{is_lost}"
    for topic in (before, after):
        faulty.call("topic_create", topic, 1, 1)
    faulty.send(before, [0, 1, 2], 0)
    with contextlib.closing(opened(es.Kafka(faulty.address, before, int, QUICK))) as reader:
        _, (_, offset, (origin, content)) = consumed(reader, 3)
    faulty.send(after, [0], 0)
    if is_lost:
        elect()
    commit(faulty, after, [11])
    elect()
    faulty.send(after, [13], 0)
    without_topic_id = origin >> 32 << 32
    reader = resumed(es.Kafka(faulty.address, after, int, QUICK), "0", offset, (without_topic_id, content))
    with contextlib.closing(reader):
        if reader.partitions()["0"] != (0, 4):
            pytest.skip("this mock writes no transaction markers")
        if is_lost:
            with pytest.raises(es.StreamError, match=r"offset 3: .*truncation"):
                consumed(reader, 1)
        else:
            assert consumed(reader, 1)[0] == [13]


def test_a_stored_position_without_an_epoch_is_still_checked(faulty):
    for value in "123":
        faulty.producer.produce("stored", value, partition=0, timestamp=1000)
    assert faulty.producer.flush(30) == 0
    topic = es.Kafka(faulty.address, "stored", int, QUICK)
    with contextlib.closing(resumed(topic, "0", 2, (0, 1 << 32 | zlib.crc32(b"10002")))) as reader:
        assert consumed(reader, 1)[0] == [3]
    reader = resumed(topic, "0", 2, (0, 1 << 32 | zlib.crc32(b"10007")))
    with contextlib.closing(reader), pytest.raises(es.StreamError, match="not the trained one"):
        consumed(reader, 1)


@pytest.mark.parametrize("distance", [1, 2**19 - 1, 2**19, 2**31 - 1])
@pytest.mark.parametrize("epoch", [None, 0, 2**20 - 1, 2**20])
def test_an_anchor_is_stored_with_its_epoch_if_that_fits(distance, epoch):
    anchor = kafka._Anchor(5, 2**24 - 1, epoch)
    content = anchor.encode(5 + distance)
    fits = distance < 2**19 and epoch != 2**20
    assert content < 2**64
    assert kafka._Anchor.decode(content, 5 + distance) == (anchor if fits else anchor._replace(epoch=None))
