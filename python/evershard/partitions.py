"""Batches from data partitions that a job leases to its workers (docs/guide/leased-data.md)."""

from __future__ import annotations

import hashlib
import json
import operator
import os
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from evershard._data.identity import Origin
from evershard._data.leased_batches import LeasedBatches
from evershard._data.partition_lane import Lane, Recipe
from evershard._data.partition_source import Lanes, PartitionSource
from evershard.errors import InvalidArgument
from evershard.job import Worker

__all__ = ["Partitions"]


class Partitions:
    """A job's training data. Under BSP each sample counts exactly once per epoch::

        data = es.Partitions(sorted(paths), batch_size=256, read=read_file)
        for epoch in range(3):
            for batch in data.batches(worker, epoch):
                worker.push(table, *gradients(batch))
                worker.tick()

    Leasing waits for steps in flight. After a ``break``, a new iterator repeats a batch that was taken but not pushed.
    ``barrier()`` raises, except under BSP with ``"sum"`` or ``"mean"``. Without failures, `drop_last` drops at most one
    batch per worker or loader process in an epoch. With `lookahead`, several workers without DDP get empty batches at
    an epoch's end.

    Args:
        partitions: paths, strings, integers, ranges or tuples of these; the same list on every worker.
        batch_size: samples per batch. A batch can span partitions, and is shorter when none is free.
        read: returns a partition's samples, always the same ones in the same order within an epoch.
            Without it, the partitions must be ranges and the samples are their integers.
        shuffle_seed: shuffles the order of the partitions in each epoch.
        micro_batches: for gradient accumulation, yields lists of up to this many batches, one list per step.
        collate: makes a batch from a list of samples.
        lookahead: how many batches the loop takes before it trains the first of them, beyond that one. Lightning
            and accelerate need 1. Each tick records the oldest batch, so the loop must train all of them in order.
        drop_last: skips the samples of every batch that is shorter than `batch_size`, and records them as done.
    """

    def __init__(
        self,
        partitions: Iterable[Any],
        batch_size: int,
        read: Callable[[Any], Iterable[Any]] | None = None,
        *,
        shuffle_seed: int | None = None,
        micro_batches: int | None = None,
        collate: Callable[[list[Any]], Any] = list,
        lookahead: int = 0,
        drop_last: bool = False,
    ):
        if isinstance(partitions, (str, bytes, set, frozenset)):
            raise TypeError(f"partitions must be an ordered list, not a {type(partitions).__name__}")
        partitions = list(partitions)
        if not partitions:
            raise InvalidArgument("the list of partitions is empty")
        if read is None and not all(isinstance(partition, range) for partition in partitions):
            raise TypeError("partitions other than ranges need read=, a function that returns their samples")
        for name, value in (("batch_size", batch_size), ("micro_batches", micro_batches)):
            if value is not None and operator.index(value) < 1:
                raise InvalidArgument(f"{name} must be at least 1, not {value}")
        if operator.index(lookahead) < 0:
            raise InvalidArgument(f"lookahead must be at least 0, not {lookahead}")
        self._recipe = Recipe(partitions, read, batch_size, micro_batches, collate, drop_last=drop_last)
        self._seed, self._lookahead = shuffle_seed, lookahead
        self._fingerprint = _hash([partitions, shuffle_seed])
        self._origin = Origin(self._fingerprint, partitions, read is not None)

    def batches(self, worker: Worker, epoch: int = 0) -> Iterator[Any]:
        """Yields this worker's share of an epoch. Push each batch's gradients, then call ``worker.tick()``.

        It ends when all workers have finished the epoch, at once if they already have. While no partition is
        free it ticks empty steps, or under DDP yields empty batches. A new iterator continues from the last tick.

        Raises:
            Conflict: the epoch began with other partitions or another seed, or an earlier one is unfinished.
            RuntimeError: a batch was requested before the previous one's tick.
            InvalidArgument: under DDP, the job's settings are unsuitable (docs/guide/leased-data.md).
        """
        return LeasedBatches(lambda: self._source(worker, epoch))

    def _source(self, worker: Worker, epoch: int, lanes: Lanes | None = None) -> PartitionSource:
        if epoch < 0:
            raise InvalidArgument(f"epoch must be at least 0, not {epoch}")
        order = list(range(len(self._recipe.partitions)))
        if self._seed is not None:
            order.sort(key=lambda index: _hash([self._seed, epoch, index]))
        lanes = lanes or Lanes(lambda requests: map(Lane(self._recipe).__getitem__, requests))
        identity = _hash([worker.job.name, epoch, self._recipe.micro_batches, self._lookahead]) >> 1
        return PartitionSource(worker, lanes, epoch, order, self._fingerprint, self._lookahead, identity)


def origin_of_partitions(data: Partitions) -> Origin:
    return data._origin


def _hash(value: Any) -> int:
    """Must not change between releases: checkpoints depend on the fingerprint and the shuffled order."""
    text = json.dumps(value, default=_plain, sort_keys=True)
    return int.from_bytes(hashlib.blake2b(text.encode(), digest_size=8).digest(), "little")


def _plain(value: Any) -> Any:
    if isinstance(value, range):
        return {"range": [value.start, value.stop, value.step]}
    if isinstance(value, (bytes, os.PathLike)):
        return os.fsdecode(value)
    try:
        return operator.index(value)
    except TypeError:
        raise TypeError(
            f"a {type(value).__name__} cannot identify a partition: list paths or indices, and load them in read="
        ) from None
