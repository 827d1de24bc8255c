"""What a source of events implements, and the parts that the built-in sources share."""

from __future__ import annotations

import logging
import math
import shlex
import time
from collections.abc import Callable, Collection, Mapping
from typing import Any, NamedTuple, Protocol

from evershard.errors import StreamError

#: For how long reading a partition may fail, and after how long that is logged.
FAULT_SECONDS, WARN_SECONDS = 300.0, 3.0

#: Checksums of a partition's origin, such as an inode, and of the events before an offset. Jobs store them, so a
#: reader must compute them in the same way in every release.
Fingerprint = tuple[int, int]

log = logging.getLogger("evershard")


class StreamSource(Protocol):
    """Describes a stream: named partitions of events, each with ascending offsets that may have gaps.

    An offset must denote the same event for every worker and in every run.

    A source of your own has no fingerprints, even if it wraps a built-in one, so give new contents a new partition
    name. The job forgets a trained partition that is missing for 20 s. If its name returns after that, it continues at
    its offset, or raises `StreamError` if it now ends before that.
    """

    #: Names the data, without addresses that may change. A job refuses a source with another identity.
    identity: str

    def open(self) -> StreamReader:
        """Returns the reader of one loop."""


class StreamReader(Protocol):
    """Reads a `StreamSource` for one loop, on several threads. Only `partitions` runs during another method."""

    def partitions(self) -> Mapping[str, tuple[int, int]]:
        """Lists every partition, with its first offset and the offset after its last event.

        A background thread calls this once a second, and retries ``ConnectionError`` and ``TimeoutError``.
        """

    def assign(self, offsets: Mapping[str, int]) -> None:
        """From now on, reads exactly these partitions, each from its offset."""

    def read(self, count: int) -> tuple[list[Any], Mapping[str, int]]:
        """Returns up to `count` events without waiting, and the next offset of each partition that advanced.

        Raises:
            StreamError: the next event of a partition is deleted or does not decode. Earlier calls must have returned
                all events before it.
        """

    def close(self) -> None:
        """Releases the reader's resources."""


class Position(NamedTuple):
    """Where a partition continues."""

    offset: int
    fingerprint: Fingerprint | None = None


class Stored(NamedTuple):
    """A partition as the job has it."""

    number: int
    name: str
    committed: int
    end: int
    is_surplus: bool
    fingerprint: Fingerprint | None


class CheckedReader:
    """The base of the built-in readers, which check that an offset still denotes the same events."""

    #: The partitions for which the last call of `partitions` could not get the offsets.
    unavailable: Collection[str] = ()

    def __init__(self) -> None:
        self._positions: dict[str, Position] = {}
        self._fingerprints: dict[str, Fingerprint] = {}

    def assign(self, offsets: Mapping[str, int]) -> None:
        self.resume({name: Position(offset) for name, offset in offsets.items()})

    def resume(self, positions: Mapping[str, Position]) -> None:
        """Like `assign`. `read` raises before the first event of a partition that does not match its fingerprint."""
        before, self._positions, self._fingerprints = self._positions, dict(positions), {}
        for name, (offset, fingerprint) in before.items():
            if fingerprint is not None and positions.get(name) == (offset, None):
                self._advance(name, offset, fingerprint)
        self._restart({name for name, position in self._positions.items() if before.get(name) == position})

    def take_fingerprints(self) -> dict[str, Fingerprint]:
        """Those of the partitions that have advanced since the last call, or were resumed without one."""
        fingerprints, self._fingerprints = self._fingerprints, {}
        return fingerprints

    def changed(self) -> Collection[str] | None:
        """The names that the last call of `partitions` found new, changed or deleted, if the reader tracks them."""
        return None

    def is_settled(self, name: str, position: Position) -> bool:
        """Whether a partition is at `position`, with nothing to read or check until `changed` names it."""
        return False

    def unfinished(self) -> int:
        """The offsets of events whose writing has begun but not ended, over all assigned partitions."""
        return 0

    def recognize(self, names: list[str], current: list[Stored], forgotten: list[Stored]) -> dict[str, Stored | None]:
        """For each listed name that the job lacks: the forgotten partition that it continues, or None if it is new.

        A name is left out if that cannot be decided yet. This runs on the thread of `partitions`.

        Raises:
            StreamError: it is another partition under a new name.
        """
        former = {stored.name: stored for stored in forgotten if stored.fingerprint is not None}
        return {name: former.get(name) for name in names}

    def _advance(self, name: str, offset: int, fingerprint: Fingerprint) -> None:
        self._positions[name], self._fingerprints[name] = Position(offset, fingerprint), fingerprint

    def _restart(self, unchanged: set[str]) -> None:
        """Drops what was read ahead, and continues at `_positions`."""
        raise NotImplementedError


class Faults:
    """Times a fault of each partition. It is over once it is cleared, or was not noted for `quiet_seconds`."""

    def __init__(self, source: str, quiet_seconds: float = math.inf):
        self._source, self._quiet_seconds = source, quiet_seconds
        self._times: dict[str, tuple[float, float]] = {}

    def note(self, partition: str, problem: str | None = None) -> float:
        """Returns for how many seconds the fault has lasted, and logs `problem` once."""
        now = time.monotonic()
        first, last = self._times.get(partition, (now, now))
        first = now if now - last > self._quiet_seconds else first
        if problem is not None and last - first < WARN_SECONDS <= now - first:
            log.warning("%s, partition %s: %s. The stream waits for it", self._source, partition, problem)
        self._times[partition] = (first, now)
        return now - first

    def clear(self, partition: str) -> None:
        self._times.pop(partition, None)

    def keep_only(self, partitions: Collection[str]) -> None:
        self._times = {name: times for name, times in self._times.items() if name in partitions}


def decode_all(decode: Callable[[Any], Any] | None, values: list[Any]) -> tuple[list[Any], Exception | None]:
    """Returns the events up to the first value that does not decode, and that value's error."""
    if decode is None:
        return values, None
    events: list[Any] = []
    try:
        events.extend(map(decode, values))
    except Exception as error:
        return events, error
    return events, None if len(events) == len(values) else RuntimeError("decode= raised StopIteration")


def failure(source: str, partition: str, offset: int, problem: str, seek_to: int | str) -> StreamError:
    """`problem` ends with the first remedy."""
    action = "skip" if isinstance(seek_to, str) or seek_to > offset else "train what it has now"
    return StreamError(
        f"{source}, partition {partition}, offset {offset}: {problem}, or {action} with "
        f"`evershardctl job seek JOB {shlex.quote(partition)} {seek_to}`",
        partition,
        offset,
    )


def undecodable(source: str, partition: str, offset: int, following: int, cause: Exception) -> StreamError:
    error = failure(source, partition, offset, f"the event does not decode ({cause!r:.200}). Fix decode=", following)
    error.__cause__ = cause
    return error
