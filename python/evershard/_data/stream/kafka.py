"""A Kafka topic as a stream. The job assigns the partitions and stores the offsets, so no consumer group is joined."""

from __future__ import annotations

import contextlib
import datetime
import time
import zlib
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

from evershard._data.stream import source as sources
from evershard._data.stream.source import (
    CheckedReader,
    Faults,
    Fingerprint,
    StreamReader,
    decode_all,
    failure,
    undecodable,
)
from evershard.errors import InvalidArgument, StreamError, Unavailable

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
#: Errors of a connection. The listing decides when they have lasted too long.
_DISCONNECTED = {"_TRANSPORT", "_ALL_BROKERS_DOWN", "_RESOLVE", "_TIMED_OUT"}
#: The client reports this once, and keeps fetching the assigned partitions.
_GROUP_REFUSED = "GROUP_AUTHORIZATION_FAILED"
#: Errors after which the client repeats its fetch. After others it may skip messages.
_RETRIED = {
    "_TIMED_OUT_QUEUE",
    "_UNKNOWN_PARTITION",
    "_UNKNOWN_TOPIC",
    "BROKER_NOT_AVAILABLE",
    "FENCED_LEADER_EPOCH",
    "KAFKA_STORAGE_ERROR",
    "LEADER_NOT_AVAILABLE",
    "NETWORK_EXCEPTION",
    "NOT_LEADER_FOR_PARTITION",
    "OFFSET_NOT_AVAILABLE",
    "REPLICA_NOT_AVAILABLE",
    "REQUEST_TIMED_OUT",
    "UNKNOWN",
    "UNKNOWN_LEADER_EPOCH",
    "UNKNOWN_TOPIC_ID",
    "UNKNOWN_TOPIC_OR_PART",
}
#: Seconds after which a fetch error counts as over, and a failed request for the topic's id is repeated.
_QUIET_SECONDS = 60.0
#: Unix times from 2001 to 2286. Another number is probably an offset, or in milliseconds.
_TIME_MIN, _TIME_MAX = 1e9, 1e10
#: The fields of a stored anchor, from the lowest bits, and the bit above them. Without that bit, the upper 32 bits are
#: the distance, and there is no epoch.
_CHECKSUMS = 2**24
_DISTANCES = 2**19
_EPOCHS = 2**20
_HAS_EPOCH = 2**63


class Kafka:
    """A Kafka topic, as a source for :class:`evershard.Stream`. Needs ``pip install 'evershard[kafka]'``.

    It reads only committed transactions. It joins no consumer group, so it needs no permission for one.

    A partition that is added later starts at offset 0. `config` cannot change the properties for commits, offset resets
    or isolation. A fingerprint covers the ids of the cluster and the topic, and the last trained message, so a mirror
    with the same offsets continues. If that message is gone, its epoch tells compaction from an unclean election.
    Once compaction has removed it, nothing is checked across clusters, and a recreated topic can go unnoticed on
    brokers before Kafka 2.8, which have no topic id.

    Args:
        brokers: ``host:port`` addresses, in a list or separated by commas.
        topic: its name.
        decode: makes an event from a message's value, which is ``bytes``, or None for a tombstone. By default the
            value is the event.
        config: more properties of the librdkafka consumer, such as those for TLS and SASL.
        start: where a new job starts: ``"beginning"``, ``"end"``, or at the first events from a time on. A time is a
            ``datetime``, a ``timedelta`` before now, or seconds as from ``time.time()``. A partition without such
            events starts at its end. A restarted job ignores this, and continues at its offsets. If retention is
            deleting old events, a job that starts at the beginning can lose them before it has trained them.
    """

    def __init__(
        self,
        brokers: str | Iterable[str],
        topic: str,
        decode: Callable[[Any], Any] | None = None,
        config: Mapping[str, Any] | None = None,
        *,
        start: str | float | datetime.datetime | datetime.timedelta = "beginning",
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
        self._topic, self._decode, self._start = topic, decode, _start_of(start)
        self._config = {**DEFAULTS, **(config or {}), **_FIXED, "bootstrap.servers": brokers}

    def open(self) -> StreamReader:
        """Connects to the brokers."""
        return _Reader(self)


def _start_of(start: Any) -> int:
    """As Kafka's requests for offsets take it: milliseconds, or a constant."""
    if isinstance(start, str) and start in ("beginning", "end"):
        return int(_library().OFFSET_END if start == "end" else _library().OFFSET_BEGINNING)
    if isinstance(start, datetime.datetime):
        seconds = start.timestamp()
    elif isinstance(start, datetime.timedelta) and start >= datetime.timedelta():
        seconds = time.time() - start.total_seconds()
    elif isinstance(start, (int, float)) and _TIME_MIN <= start < _TIME_MAX:
        seconds = start
    else:
        raise InvalidArgument(
            "start must be 'beginning', 'end', a datetime, a timedelta of at least 0, or seconds as from time.time(), "
            f"not {start!r}"
        )
    return max(round(seconds * 1000), 0)


def _library() -> Any:
    try:
        import confluent_kafka
    except ImportError as error:
        raise ImportError("es.Kafka needs the package confluent-kafka: pip install 'evershard[kafka]'") from error
    return confluent_kafka


class _Origin(NamedTuple):
    """Checksums of the cluster's id and the topic's id, or 0 for one that is unknown."""

    cluster: int = 0
    topic: int = 0

    def replaces(self, fingerprint: Fingerprint) -> bool:
        """A topic in another cluster may be a mirror with the same offsets, so only its messages can tell."""
        cluster, topic = divmod(fingerprint[0], 2**32)
        return cluster == self.cluster and 0 != topic != self.topic != 0


class _Anchor(NamedTuple):
    """The last message before a position. Only transaction markers and aborted messages can follow it."""

    offset: int
    checksum: int
    #: The epoch of the leader that wrote it, if that is known.
    epoch: int | None

    @classmethod
    def of(cls, message: Any) -> _Anchor:
        checksum = zlib.crc32(b"%d" % message.timestamp()[1])
        checksum = zlib.crc32(message.value() or b"", zlib.crc32(message.key() or b"", checksum))
        return cls(message.offset(), checksum % _CHECKSUMS, message.leader_epoch())

    @classmethod
    def decode(cls, content: int, position: int) -> _Anchor | None:
        if content >= _HAS_EPOCH:
            epoch, distance = divmod((content - _HAS_EPOCH) // _CHECKSUMS, _DISTANCES)
            return cls(position - distance, content % _CHECKSUMS, epoch)
        return cls(position - (content >> 32), content % _CHECKSUMS, None) if content >> 32 else None

    def encode(self, position: int) -> int:
        distance = position - self.offset
        if self.epoch is not None and 0 <= self.epoch < _EPOCHS and distance < _DISTANCES:
            return _HAS_EPOCH + (self.epoch * _DISTANCES + distance) * _CHECKSUMS + self.checksum
        return distance << 32 | self.checksum if distance << 32 < _HAS_EPOCH else 0

    def is_same_message(self, other: _Anchor | None) -> bool:
        """A mirror has other epochs."""
        return other is not None and (self.offset, self.checksum) == (other.offset, other.checksum)


class _Reader(CheckedReader):
    """A fingerprint has the `_Origin`, and the `_Anchor`, where fetching starts."""

    def __init__(self, source: Kafka):
        super().__init__()
        self._source, self._kafka = source, _library()
        try:
            self._consumer = self._kafka.Consumer(source._config)
            self._lister = _Lister(source)
        except self._kafka.KafkaException as error:
            raise InvalidArgument(f"the config of {source.identity} is invalid: {error.args[0].str()}") from None
        #: As of the last restart: the topic, and the lister's count of doubts.
        self._origin, self._doubts = _Origin(), 0
        #: The anchors that were not fetched yet.
        self._unchecked: dict[str, _Anchor] = {}
        self._faults = Faults(source.identity, _QUIET_SECONDS)
        self._error: Exception | None = None

    def partitions(self) -> dict[str, tuple[int, int]]:
        """The job takes a partition's first offset only when it starts its stream, so that offset is `start`."""
        listing, self.unavailable = self._lister.partitions()
        starts = self._lister.starts
        return {name: (max(first, min(starts.get(name, 0), end)), end) for name, (first, end) in listing.items()}

    def read(self, count: int) -> tuple[list[Any], dict[str, int]]:
        if self._error is None and (self._origin, self._doubts) != (self._lister.origin, self._lister.doubts):
            self._restart(set())
        if self._error is not None:
            raise self._error
        # The client takes at most a million at once.
        messages, kind = self._consumer.consume(min(count, 1_000_000), 0), self._kafka.Message
        ends: dict[str, int] = {}
        if self._unchecked or any(map(kind.error, messages)):
            messages, ends, self._error = self._only_events(messages)
        events, cause = decode_all(self._source._decode, list(map(kind.value, messages)))
        if cause is not None:
            bad, messages, ends = messages[len(events)], messages[: len(events)], {}
            name, offset = str(bad.partition()), bad.offset()
            self._error = undecodable(self._source.identity, name, offset, offset + 1, cause)
        lasts = dict(zip(map(kind.partition, messages), messages))
        offsets = {}
        for number, last in lasts.items():
            offsets[str(number)] = self._move(str(number), last.offset() + 1, _Anchor.of(last))
        for name, end in ends.items():
            if end > self._positions[name].offset:
                offsets[name] = self._move(name, end, self._anchor(name))
        return events, offsets

    def close(self) -> None:
        self._consumer.close()
        self._lister.close()

    def _restart(self, unchanged: set[str]) -> None:
        self._origin, self._doubts, self._unchecked = self._lister.origin, self._lister.doubts, {}
        starts = []
        for name, (offset, fingerprint) in self._positions.items():
            anchor = self._anchor(name)
            if fingerprint is not None and self._origin.replaces(fingerprint):
                self._error = self._error or self._replaced(name, "the topic was deleted and created again")
            elif anchor is not None and anchor.offset >= self._lister.first(name):
                self._unchecked[name], offset = anchor, anchor.offset
            elif fingerprint is None and offset > self._lister.first(name):
                self._move(name, offset, None)
            starts.append(self._at(name, offset))
        self._consumer.assign(starts)

    def _at(self, name: str, offset: int) -> Any:
        return self._kafka.TopicPartition(self._source._topic, int(name), offset)

    def _anchor(self, name: str) -> _Anchor | None:
        offset, fingerprint = self._positions[name]
        if fingerprint is None or (anchor := _Anchor.decode(fingerprint[1], offset)) is None:
            return None
        return anchor if fingerprint[0] >> 32 == self._origin.cluster else anchor._replace(epoch=None)

    def _move(self, name: str, offset: int, anchor: _Anchor | None) -> int:
        content = anchor.encode(offset) if anchor else 0
        self._advance(name, offset, (self._origin.cluster << 32 | self._origin.topic, content))
        self._faults.clear(name)
        return offset

    def _only_events(self, messages: list[Any]) -> tuple[list[Any], dict[str, int], Exception | None]:
        """Returns the untrained messages and the partitions' ends before the first lasting error, and that error."""
        kept: list[Any] = []
        ends: dict[str, int] = {}
        missing: dict[str, _Anchor] = {}
        offsets = {name: position.offset for name, position in self._positions.items()} if messages else {}
        for message in messages:
            name, error = str(message.partition()), message.error()
            is_data = error is None or error.name() == "_PARTITION_EOF"
            if is_data and name in self._unchecked and message.offset() >= offsets[name]:
                anchor = self._unchecked.pop(name)
                if anchor.epoch is not None:
                    missing[name] = anchor
            if is_data and name in missing:
                continue
            if error is None:
                checked = self._unchecked.pop(name, None)
                if message.offset() >= offsets[name]:
                    kept.append(message)
                    offsets[name] = message.offset() + 1
                elif not _Anchor.of(message).is_same_message(checked):
                    problem = "the message before this offset is not the trained one, so the topic was recreated or "
                    return kept, ends, self._replaced(name, problem + "the partition was truncated")
            elif error.name() == "_PARTITION_EOF":
                if message.offset() >= offsets[name]:
                    offsets[name] = ends[name] = message.offset()
            elif error.name() == "_AUTO_OFFSET_RESET" and name in self._unchecked and self._has_expired(name):
                del self._unchecked[name]
                self._consumer.incremental_unassign([self._at(name, offsets[name])])
                self._consumer.incremental_assign([self._at(name, offsets[name])])
            elif error.name() not in (*_DISCONNECTED, _GROUP_REFUSED) and not self._is_brief(name, error):
                # An error without a topic is not about partition 0.
                return kept, ends, self._explain(name, offsets.get(name) if message.topic() else None, error)
        return kept, ends, self._validate(missing)

    def _validate(self, missing: dict[str, _Anchor]) -> Exception | None:
        """Fetches again from after anchors that are gone, either through compaction or through an unclean election.

        After a seek with an epoch, the client first asks the leader where that epoch has ended. If that is before the
        offset, it reports a truncation instead of fetching.
        """
        for name, anchor in missing.items():
            after = self._kafka.TopicPartition(self._source._topic, int(name), anchor.offset + 1, "", anchor.epoch)
            try:
                self._consumer.seek(after)
            except self._kafka.KafkaException as error:
                return self._explain(name, self._positions[name].offset, error.args[0])
        return None

    def _has_expired(self, name: str) -> bool:
        """Whether an anchor that is out of range lies before the partition's start, and not after its end."""
        return self._unchecked[name].offset < self._lister.end(name)

    def _is_brief(self, name: str, error: Any) -> bool:
        problem = f"the fetch failed ({error.str()})"
        return error.name() in _RETRIED and self._faults.note(name, problem) < sources.FAULT_SECONDS

    def _replaced(self, name: str, problem: str) -> StreamError:
        offset, first = self._positions[name].offset, self._lister.first(name)
        return failure(self._source.identity, name, offset, f"{problem}. Start a new job", first)

    def _explain(self, name: str, offset: int | None, error: Any) -> Exception:
        source, first = self._source.identity, self._lister.first(name)
        if offset is None:
            return Unavailable(f"cannot read {source} ({error.str()}): check the brokers and the credentials")
        if error.name() not in ("_AUTO_OFFSET_RESET", "_LOG_TRUNCATION"):
            return failure(source, name, offset, f"the fetch failed ({error.str()}). Fix the cause", "OFFSET")
        if offset < first:
            remedy = "Start a new job with es.Kafka(start='end') or a recent time"
            problem = f"retention has deleted the events before offset {first}. {remedy}"
            return failure(source, name, offset, problem, first)
        problem = f"the brokers no longer have this offset ({error.str()}). Start a new job"
        return failure(source, name, offset, problem, "OFFSET")


class _Lister:
    """Has its own connections, because on the reader's a request would wait behind a fetch."""

    def __init__(self, source: Kafka):
        self.origin = _Origin()
        #: Counts the signs that the topic may have been replaced or truncated.
        self.doubts = 0
        #: The offset of `start` in each partition, as of its first listing.
        self.starts: dict[str, int] = {}
        self._source, self._kafka = source, _library()
        self._consumer = self._kafka.Consumer(source._config)
        self._admin: Any = None
        self._next_description = 0.0
        self._listing: dict[str, tuple[int, int]] = {}

    def first(self, name: str) -> int:
        return self._listing.get(name, (0, 0))[0]

    def end(self, name: str) -> int:
        return self._listing.get(name, (0, 0))[1]

    def partitions(self) -> tuple[dict[str, tuple[int, int]], set[str]]:
        """Returns every partition's last known offsets, and the names of those that did not answer now."""
        source = self._source
        # Serves the callbacks, such as the one that renews a token.
        self._consumer.poll(0)
        try:
            cluster = self._consumer.list_topics(source._topic, REQUEST_SECONDS)
            topic = cluster.topics[source._topic]
            if topic.error is not None:
                self.doubts += 1
                raise self._kafka.KafkaException(topic.error)
            by_leader: dict[int, list[int]] = {}
            for number, partition in topic.partitions.items():
                if partition.leader in cluster.brokers:
                    by_leader.setdefault(partition.leader, []).append(number)
            found = self._ranges_of_any(list(by_leader.values()))
        except self._kafka.KafkaException as error:
            raise Unavailable(
                f"cannot list {source.identity} at {source._config['bootstrap.servers']} ({error.args[0].str()}): "
                "check the brokers, the topic and the credentials"
            ) from None
        has_shrunk = any(end < self.end(name) for name, (_, end) in found.items())
        names = list(map(str, topic.partitions))
        self._listing = {name: found.get(name) or self._listing.get(name, (0, 0)) for name in names}
        self.origin, self.doubts = self._identify(cluster), self.doubts + has_shrunk
        return self._listing, set(names) - found.keys()

    def close(self) -> None:
        self._consumer.close()
        self._admin = None

    def _ranges_of_any(self, groups: list[list[int]]) -> dict[str, tuple[int, int]]:
        """One leader that does not answer fails a request for all, so each is then asked alone."""
        found = {}
        try:
            found = self._ranges([number for group in groups for number in group], REQUEST_SECONDS)
        except self._kafka.KafkaException:
            for group in groups if len(groups) > 1 else ():
                with contextlib.suppress(self._kafka.KafkaException):
                    found.update(self._ranges(group, REQUEST_SECONDS / 5))
            if not found:
                raise
        if not found:
            raise self._kafka.KafkaException(self._kafka.KafkaError(self._kafka.KafkaError.LEADER_NOT_AVAILABLE))
        return found

    def _ranges(self, numbers: list[int], seconds: float) -> dict[str, tuple[int, int]]:
        def offsets(which: int, numbers: list[int] = numbers) -> dict[int, int]:
            asked = [self._kafka.TopicPartition(self._source._topic, number, which) for number in numbers]
            found = self._consumer.offsets_for_times(asked, seconds) if asked else []
            return {one.partition: one.offset for one in found if one.error is None and (one.offset >= 0 or which >= 0)}

        firsts, ends = offsets(self._kafka.OFFSET_BEGINNING), offsets(self._kafka.OFFSET_END)
        start, new = self._source._start, [one for one in firsts if one in ends and str(one) not in self.starts]
        starts = ends if start == self._kafka.OFFSET_END else dict.fromkeys(new, 0)
        starts = offsets(start, new) if start >= 0 else starts
        # A negative offset says that no event is that recent.
        self.starts.update({str(one): ends[one] if starts[one] < 0 else starts[one] for one in new if one in starts})
        return {str(one): (firsts[one], ends[one]) for one in firsts if one in ends and str(one) in self.starts}

    def _identify(self, cluster: Any) -> _Origin:
        """The topic's id is optional: brokers before Kafka 2.8 have none, and the request needs a controller."""
        origin = _Origin(zlib.crc32((cluster.cluster_id or "").encode()))
        origin = self.origin if origin.cluster == self.origin.cluster else origin
        if cluster.controller_id not in cluster.brokers or time.monotonic() < self._next_description:
            return origin
        from confluent_kafka.admin import AdminClient

        try:
            if self._admin is None:
                # It would log each property that only consumers have, and it refuses their callbacks.
                config = {key: value for key, value in self._source._config.items() if key != "on_commit"}
                self._admin = AdminClient({**config, "log_level": 0})
            self._admin.poll(0)
            topics = self._kafka.TopicCollection([self._source._topic])
            (future,) = self._admin.describe_topics(topics, request_timeout=REQUEST_SECONDS / 5).values()
            id = future.result(REQUEST_SECONDS).topic_id
        except Exception as error:
            sources.log.debug("cannot get the id of %s: %s", self._source.identity, error)
            self._next_description = time.monotonic() + _QUIET_SECONDS
            return origin
        bits = (id.get_most_significant_bits(), id.get_least_significant_bits())
        return origin._replace(topic=zlib.crc32(b"%d %d" % bits)) if any(bits) else origin
