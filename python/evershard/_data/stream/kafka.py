"""A Kafka topic as a stream. The job assigns the partitions and stores the offsets, so no consumer group is joined."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any

from evershard._data.stream.source import StreamReader, decode_all, failure, undecodable
from evershard.errors import InvalidArgument, Unavailable

#: Seconds that the brokers have to answer a request for partitions or offsets.
REQUEST_SECONDS = 10.0

_FIXED = {
    "enable.auto.commit": "false",
    "auto.offset.reset": "error",
    "isolation.level": "read_committed",
    # The end of a partition tells the offset after a transaction marker.
    "enable.partition.eof": "true",
}
#: Other ways to set the brokers or the fixed properties.
_RESERVED = {"bootstrap.servers", "metadata.broker.list", "auto.commit.enable", "default.topic.config"}
#: The client needs a group id. By default it stops fetching for a second whenever its queue is full.
DEFAULTS = {"group.id": "evershard", "fetch.queue.backoff.ms": 10}


class Kafka:
    """A Kafka topic, as a source for :class:`evershard.Stream`. Needs ``pip install 'evershard[kafka]'``.

    A new job starts at the oldest retained events, and reads only committed transactions.

    Args:
        brokers: ``host:port`` addresses, in a list or separated by commas.
        topic: its name.
        decode: makes an event from a message's value, which is ``bytes``, or None for a tombstone. By default the
            value is the event.
        config: more properties of the librdkafka consumer, such as those for TLS and SASL.
    """

    def __init__(
        self,
        brokers: str | Iterable[str],
        topic: str,
        decode: Callable[[Any], Any] | None = None,
        config: Mapping[str, Any] | None = None,
    ):
        _library()
        brokers = brokers if isinstance(brokers, str) else ",".join(brokers)
        if not brokers or not topic or not isinstance(topic, str):
            raise InvalidArgument(f"Kafka() needs brokers and the name of one topic, not {brokers!r} and {topic!r}")
        if decode is not None and not callable(decode):
            raise TypeError(f"decode must be a function, not {decode!r}")
        for key, value in (config or {}).items():
            plain = key.removeprefix("topic.")
            if plain in _RESERVED or _FIXED.get(plain) not in (None, str(value).lower()):
                raise InvalidArgument(
                    f"config cannot set {key!r}, because Kafka() sets the brokers and the job keeps the offsets: "
                    "remove it, and move an offset with `evershardctl job seek`"
                )
        self.identity = f"Kafka topic {topic!r}"
        self._topic, self._decode = topic, decode
        self._config = {**DEFAULTS, **(config or {}), **_FIXED, "bootstrap.servers": brokers}

    def open(self) -> StreamReader:
        """Connects to the brokers."""
        return _Reader(self)


def _library() -> Any:
    try:
        import confluent_kafka
    except ImportError as error:
        raise ImportError("es.Kafka needs the package confluent-kafka: pip install 'evershard[kafka]'") from error
    return confluent_kafka


class _Reader:
    def __init__(self, source: Kafka):
        self._source, self._kafka = source, _library()
        try:
            self._consumer = self._kafka.Consumer(source._config)
            # On the first consumer's connections, a request would wait behind a fetch.
            self._lister = self._kafka.Consumer(source._config)
        except self._kafka.KafkaException as error:
            raise InvalidArgument(f"the config of {source.identity} is invalid: {error.args[0].str()}") from None
        self._positions: dict[str, int] = {}
        self._firsts: dict[str, int] = {}
        self._error: Exception | None = None

    def partitions(self) -> dict[str, tuple[int, int]]:
        source = self._source
        # Serves the callbacks, such as the one that renews a token.
        self._lister.poll(0)
        try:
            topic = self._lister.list_topics(source._topic, REQUEST_SECONDS).topics[source._topic]
            if topic.error is not None:
                raise self._kafka.KafkaException(topic.error)
            firsts = self._offsets(topic.partitions, self._kafka.OFFSET_BEGINNING)
            ends = self._offsets(topic.partitions, self._kafka.OFFSET_END)
        except self._kafka.KafkaException as error:
            raise Unavailable(
                f"cannot list {source.identity} at {source._config['bootstrap.servers']} ({error.args[0].str()}): "
                "check the brokers, the topic and the credentials"
            ) from None
        self._firsts = firsts
        return {name: (first, ends[name]) for name, first in firsts.items()}

    def assign(self, offsets: Mapping[str, int]) -> None:
        self._positions = dict(offsets)
        self._consumer.assign([self._at(int(name), offset) for name, offset in offsets.items()])

    def read(self, count: int) -> tuple[list[Any], dict[str, int]]:
        if self._error is not None:
            raise self._error
        # The client takes at most a million at once.
        messages, kind = self._consumer.consume(min(count, 1_000_000), 0), self._kafka.Message
        ends: dict[str, int] = {}
        problem = None
        if any(map(kind.error, messages)):
            messages, ends, problem = self._without_notices(messages)
        events, cause = decode_all(self._source._decode, list(map(kind.value, messages)))
        if cause is not None:
            bad, messages, ends = messages[len(events)], messages[: len(events)], {}
            name, offset = str(bad.partition()), bad.offset()
            self._error = undecodable(self._source.identity, name, offset, offset + 1, cause)
        lasts = dict(zip(map(kind.partition, messages), messages))
        offsets = {str(number): last.offset() + 1 for number, last in lasts.items()}
        for name, end in ends.items():
            if end > offsets.get(name, self._positions[name]):
                offsets[name] = end
        self._positions.update(offsets)
        if problem is not None and cause is None:
            self._error = self._explain(problem)
        return events, offsets

    def close(self) -> None:
        self._consumer.close()
        self._lister.close()

    def _at(self, partition: int, offset: int) -> Any:
        return self._kafka.TopicPartition(self._source._topic, partition, offset)

    def _offsets(self, partitions: Iterable[int], which: int) -> dict[str, int]:
        found = self._lister.offsets_for_times([self._at(number, which) for number in partitions], REQUEST_SECONDS)
        for one in found:
            if one.error is not None or one.offset < 0:
                unknown = self._kafka.KafkaError(self._kafka.KafkaError.OFFSET_NOT_AVAILABLE)
                raise self._kafka.KafkaException(unknown if one.error is None else one.error)
        return {str(one.partition): one.offset for one in found}

    def _without_notices(self, messages: list[Any]) -> tuple[list[Any], dict[str, int], Any]:
        """Returns the events' messages and the partitions' ends before the first lasting error, and that error's."""
        codes, kept, ends = self._kafka.KafkaError, [], {}
        for message in messages:
            error = message.error()
            if error is None:
                kept.append(message)
            elif error.code() == codes._PARTITION_EOF:
                ends[str(message.partition())] = message.offset()
            elif error.code() not in (codes._TRANSPORT, codes._ALL_BROKERS_DOWN, codes._RESOLVE, codes._TIMED_OUT):
                return kept, ends, message
        return kept, ends, None

    def _explain(self, message: Any) -> Exception:
        name, error, source = str(message.partition()), message.error(), self._source.identity
        if name not in self._positions:
            return Unavailable(f"cannot read {source} ({error.str()}): check the brokers and the credentials")
        offset, first = self._positions[name], self._firsts.get(name, 0)
        if error.code() != self._kafka.KafkaError._AUTO_OFFSET_RESET:
            return failure(source, name, offset, f"the fetch failed ({error.str()}). Fix the cause", "OFFSET")
        if offset < first:
            problem = f"retention has deleted the events before offset {first}. Start a new job"
            return failure(source, name, offset, problem, first)
        problem = f"the brokers no longer have this offset ({error.str()}). Start a new job"
        return failure(source, name, offset, problem, "OFFSET")
