"""librdkafka's mock broker, which speaks the Kafka protocol on loopback. A topic has 4 partitions of up to 5 MiB."""

import ctypes
import pathlib

import pytest

FETCH = ctypes.c_int16(1)


class Broker:
    def __init__(self, brokers=1):
        self.kafka = pytest.importorskip("confluent_kafka")
        self.address = self._start(brokers)
        self.producer = self.kafka.Producer({"bootstrap.servers": self.address, "log_level": 0, "linger.ms": 1})

    def _start(self, brokers):
        self._owner = self.kafka.Producer({"test.mock.num.brokers": brokers, "log_level": 0})
        return ",".join(f"{one.host}:{one.port}" for one in self._owner.list_topics(timeout=30).brokers.values())

    def send(self, topic, values, partition=None):
        """Without a partition, the values go to all four in turn."""
        for at, value in enumerate(values):
            value = value if value is None or isinstance(value, bytes) else str(value)
            self.producer.produce(topic, value, partition=at % 4 if partition is None else partition)
        assert self.producer.flush(30) == 0

    def expire(self, topic, partition):
        """Makes retention delete everything that was sent so far."""
        for _ in range(7):
            self.send(topic, [b" " * 900_000 + b"-1"], partition)


class FaultyBroker(Broker):
    """Has the mock's C interface, which the Python package does not expose."""

    def _start(self, brokers):
        maps = pathlib.Path("/proc/self/maps")
        paths = [word for word in (maps.read_text() if maps.exists() else "").split() if "librdkafka" in word]
        self._library = library = ctypes.CDLL(paths[0]) if paths else None
        if not hasattr(library, "rd_kafka_mock_topic_delete"):
            pytest.skip("needs a recent wheel of confluent-kafka on Linux")
        for name in ("conf_new", "new", "mock_cluster_new"):
            getattr(library, f"rd_kafka_{name}").restype = ctypes.c_void_p
        library.rd_kafka_mock_cluster_bootstraps.restype = ctypes.c_char_p
        config = ctypes.c_void_p(library.rd_kafka_conf_new())
        library.rd_kafka_conf_set(config, b"log_level", b"0", None, ctypes.c_size_t(0))
        owner = ctypes.c_void_p(library.rd_kafka_new(0, config, None, ctypes.c_size_t(0)))
        self._mock = ctypes.c_void_p(library.rd_kafka_mock_cluster_new(owner, brokers))
        self.call("set_controller_id", 1)
        return self.call("cluster_bootstraps").decode()

    def call(self, function, *arguments):
        arguments = [one.encode() if isinstance(one, str) else one for one in arguments]
        return getattr(self._library, f"rd_kafka_mock_{function}")(self._mock, *arguments)

    def fail_fetches(self, topic, partition, *codes):
        self.call("partition_push_request_errors", topic, partition, FETCH, ctypes.c_size_t(len(codes)), *codes)

    def recreate(self, topic):
        self.call("topic_delete", topic)
        self.call("topic_create", topic, 4, 1)
        self.producer = self.kafka.Producer({"bootstrap.servers": self.address, "log_level": 0, "linger.ms": 1})


#: The mock answers a fetch at a partition's end only after this time, even if a message arrives.
QUICK = {"fetch.wait.max.ms": 10, "log_level": 0}
