"""Batches from an endless stream, whose partitions a job spreads over its workers (docs/guide/leased-data.md)."""

from __future__ import annotations

import math
import operator
from collections.abc import Callable, Iterator
from typing import Any

from evershard._data.identity import Origin
from evershard._data.partition_lane import Recipe
from evershard._data.stream.batches import StreamBatches
from evershard._data.stream.feed import Feed, Settings
from evershard._data.stream.files import Files
from evershard._data.stream.kafka import Kafka
from evershard._data.stream.source import StreamReader, StreamSource
from evershard.errors import InvalidArgument
from evershard.job import Worker
from evershard.partitions import _hash

__all__ = ["Files", "Kafka", "Stream", "StreamReader", "StreamSource"]


class Stream:
    """A job's endless training data. Under BSP each event counts exactly once::

        data = es.Stream(es.Kafka("kafka:9092", "clicks", decode=json.loads), batch_size=256)
        for events in data.batches(worker):
            worker.push(table, *gradients(events))
            worker.tick()

    A thread reads and decodes the next batch during ``tick``, which waits for it. So ``decode`` never overlaps the rest
    of the loop. One empty step records a partition's move to another worker, or an offset
    that advances without events. Under DDP the ranks agree on each step with a small collective, every 50 ms while the
    stream is quiet, and an idle rank derives its empty batch from one pickled event of another rank.

    A fault of the source is logged while the other partitions train. It raises after 5 minutes, or after 10 s if the
    source cannot be listed at the start of a loop. A partition with lag that is missing on its worker's host, or one
    that has become shorter, raises after 65 s, which covers NFS's default cache. Events that `min_batch_size` holds
    back at an error are not yielded, and a seek skips those of its partition.

    Args:
        source: a :class:`Kafka`, a :class:`Files` or another :class:`StreamSource`; the same on every worker.
        batch_size: the most events in a batch.
        max_wait: seconds that an event waits for its batch to fill.
        micro_batches: for gradient accumulation, yields lists of up to this many batches, one list per step.
        collate: makes a batch from a list of events.
        min_batch_size: the fewest events in a batch that has any. Fewer wait for more, also beyond `max_wait`.
    """

    def __init__(
        self,
        source: StreamSource,
        batch_size: int,
        max_wait: float = 1.0,
        *,
        micro_batches: int | None = None,
        collate: Callable[[list[Any]], Any] = list,
        min_batch_size: int = 1,
    ):
        if not isinstance(getattr(source, "identity", None), str) or not hasattr(source, "open"):
            raise TypeError(f"source must be es.Kafka(...), es.Files(...) or another StreamSource, not {source!r}")
        for name, value in (("batch_size", batch_size), ("micro_batches", micro_batches)):
            if value is not None and operator.index(value) < 1:
                raise InvalidArgument(f"{name} must be at least 1, not {value}")
        if not 1 <= operator.index(min_batch_size) <= batch_size:
            raise InvalidArgument(f"min_batch_size must be from 1 to batch_size ({batch_size}), not {min_batch_size}")
        if not 0 <= max_wait < math.inf:
            raise InvalidArgument(f"max_wait must be a finite number of seconds and at least 0, not {max_wait}")
        recipe = Recipe([], None, batch_size, micro_batches, collate)
        self._settings = Settings(source, recipe, max_wait, _hash(["stream", source.identity]), min_batch_size)
        self._origin = Origin(self._settings.fingerprint)

    def batches(self, worker: Worker) -> Iterator[Any]:
        """Yields this worker's share of the stream, and never ends. Push each batch's gradients, then tick.

        While the worker has no events, it ticks an empty step whenever another worker or a checkpoint waits for it.
        Under DDP it yields an empty batch when another rank has events. A new iterator continues from the last tick.

        Raises:
            StreamError: an event was deleted before it was trained or does not decode, or a partition was replaced.
            Conflict: the job reads another stream, or has an unfinished epoch.
            RuntimeError: a batch was requested before the previous one's tick.
        """
        settings = self._settings
        identity = _hash([worker.job.name, settings.fingerprint, settings.recipe.micro_batches]) >> 1
        return StreamBatches(lambda: Feed(worker, settings, identity))


def origin_of_stream(data: Stream) -> Origin:
    return data._origin
