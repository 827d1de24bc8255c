"""What a source of events implements, and the parts that the built-in sources share."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Mapping
from typing import Any, Protocol

from evershard.errors import StreamError


class StreamSource(Protocol):
    """Describes a stream: named partitions of events, each with ascending offsets that may have gaps.

    An offset must denote the same event for every worker and in every run.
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


def failure(source: str, partition: str, offset: int, problem: str, skip_to: int | str) -> StreamError:
    """`problem` ends with the first remedy."""
    return StreamError(
        f"{source}, partition {partition}, offset {offset}: {problem}, or skip with "
        f"`evershardctl job seek JOB {shlex.quote(partition)} {skip_to}`",
        partition,
        offset,
    )


def undecodable(source: str, partition: str, offset: int, following: int, cause: Exception) -> StreamError:
    error = failure(source, partition, offset, f"the event does not decode ({cause!r:.200}). Fix decode=", following)
    error.__cause__ = cause
    return error
