"""librdkafka's mock broker, which speaks the Kafka protocol on loopback. A topic has 4 partitions of up to 5 MiB."""

import pytest


class Broker:
    def __init__(self):
        self.kafka = pytest.importorskip("confluent_kafka")
        self.producer = self.kafka.Producer({"test.mock.num.brokers": 1, "log_level": 0, "linger.ms": 1})
        (broker,) = self.producer.list_topics(timeout=30).brokers.values()
        self.address = f"{broker.host}:{broker.port}"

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


#: The mock answers a fetch at a partition's end only after this time, even if a message arrives.
QUICK = {"fetch.wait.max.ms": 10, "log_level": 0}
