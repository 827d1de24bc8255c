"""librdkafka's mock broker, which speaks the Kafka protocol on loopback. A topic has 4 partitions of up to 5 MiB.

Each mock runs this file in its own process, so that its threads can neither outlive their test nor abort pytest.
"""

import ctypes
import pathlib
import pickle
import subprocess
import sys

FETCH = ctypes.c_int16(1)
#: The mock answers a fetch at a partition's end only after this time, even if a message arrives.
QUICK = {"fetch.wait.max.ms": 10, "log_level": 0}


class Broker:
    """A context manager."""

    kind = "plain"

    def __init__(self, brokers=1):
        import pytest  # Not needed in the mock's process.

        self.kafka = pytest.importorskip("confluent_kafka")
        command = [sys.executable, __file__, self.kind, str(brokers)]
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self.address = pickle.load(self._process.stdout)
        if self.address is None:
            self.__exit__()
            pytest.skip("needs a recent wheel of confluent-kafka on Linux")
        self._connect()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        # Dropping the last reference ends the producer's threads.
        self.producer = None
        with self._process:
            self._process.kill()

    def _connect(self):
        self.producer = self.kafka.Producer({"bootstrap.servers": self.address, "log_level": 0, "linger.ms": 1})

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

    kind = "faulty"

    def call(self, function, *arguments):
        _write(self._process.stdin, (function, [one.encode() if isinstance(one, str) else one for one in arguments]))
        return pickle.load(self._process.stdout)

    def fail_fetches(self, topic, partition, *codes):
        self.call("partition_push_request_errors", topic, partition, FETCH, ctypes.c_size_t(len(codes)), *codes)

    def recreate(self, topic):
        self.call("topic_delete", topic)
        self.call("topic_create", topic, 4, 1)
        self._connect()


def _write(pipe, value):
    pickle.dump(value, pipe)
    pipe.flush()


def _serve_plain(brokers):
    owner = confluent_kafka.Producer({"test.mock.num.brokers": brokers, "log_level": 0})
    started = owner.list_topics(timeout=30).brokers.values()
    _write(sys.stdout.buffer, ",".join(f"{one.host}:{one.port}" for one in started))
    sys.stdin.read()


def _serve_faulty(brokers):
    maps = pathlib.Path("/proc/self/maps")
    paths = [word for word in (maps.read_text() if maps.exists() else "").split() if "librdkafka" in word]
    library = ctypes.CDLL(paths[0]) if paths else None
    if not hasattr(library, "rd_kafka_mock_topic_delete"):
        _write(sys.stdout.buffer, None)
        return
    for name in ("conf_new", "new", "mock_cluster_new"):
        getattr(library, f"rd_kafka_{name}").restype = ctypes.c_void_p
    library.rd_kafka_mock_cluster_bootstraps.restype = ctypes.c_char_p
    config = ctypes.c_void_p(library.rd_kafka_conf_new())
    library.rd_kafka_conf_set(config, b"log_level", b"0", None, ctypes.c_size_t(0))
    owner = ctypes.c_void_p(library.rd_kafka_new(0, config, None, ctypes.c_size_t(0)))
    mock = ctypes.c_void_p(library.rd_kafka_mock_cluster_new(owner, brokers))
    library.rd_kafka_mock_set_controller_id(mock, 1)
    _write(sys.stdout.buffer, library.rd_kafka_mock_cluster_bootstraps(mock).decode())
    while sys.stdin.buffer.peek():
        function, arguments = pickle.load(sys.stdin.buffer)
        _write(sys.stdout.buffer, getattr(library, f"rd_kafka_mock_{function}")(mock, *arguments))


if __name__ == "__main__":
    import confluent_kafka

    {"plain": _serve_plain, "faulty": _serve_faulty}[sys.argv[1]](int(sys.argv[2]))
