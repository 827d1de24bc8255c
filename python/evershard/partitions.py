"""Batches from data partitions that a job leases to its workers (docs/guide/training-modes.md)."""

from __future__ import annotations

import hashlib
import json
import operator
import os
import time
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Any

from evershard.errors import InvalidArgument
from evershard.job import Worker
from evershard.open_step import Progress

__all__ = ["Partitions"]

#: Seconds between the empty steps of an idle ASP worker. In other modes the tick itself waits.
_PAUSE_MIN, _PAUSE_MAX = 0.02, 0.5


class Partitions:
    """A job's training data. Under BSP each sample counts exactly once per epoch::

        data = es.Partitions(sorted(paths), batch_size=256, read=read_file)
        for epoch in range(3):
            for batch in data.batches(worker, epoch):
                worker.push(table, *gradients(batch))
                worker.tick()

    Args:
        partitions: paths, strings, integers, ranges or tuples of these; the same list on every worker.
        batch_size: samples per batch. A batch can span partitions, and is shorter when none is free.
        read: returns a partition's samples, always the same ones in the same order within an epoch.
            Without it, the partitions must be ranges and the samples are their integers.
        shuffle_seed: shuffles the order of the partitions in each epoch.
        micro_batches: for gradient accumulation, yields lists of up to this many batches, one list per step.
        collate: makes a batch from a list of samples.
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
    ):
        if isinstance(partitions, (str, bytes, set, frozenset)):
            raise TypeError(f"partitions must be an ordered list, not a {type(partitions).__name__}")
        self._partitions = list(partitions)
        if not self._partitions:
            raise InvalidArgument("the list of partitions is empty")
        if read is None and not all(isinstance(partition, range) for partition in self._partitions):
            raise TypeError("partitions other than ranges need read=, a function that returns their samples")
        for name, value in (("batch_size", batch_size), ("micro_batches", micro_batches)):
            if value is not None and operator.index(value) < 1:
                raise InvalidArgument(f"{name} must be at least 1, not {value}")
        self._batch_size, self._micro_batches = batch_size, micro_batches
        self._step_size = batch_size * (micro_batches or 1)
        self._read, self._collate, self._seed = read, collate, shuffle_seed
        self._fingerprint = _hash([self._partitions, shuffle_seed])

    def batches(self, worker: Worker, epoch: int = 0) -> Iterator[Any]:
        """Yields this worker's share of an epoch. Push each batch's gradients, then call ``worker.tick()``.

        It ends when all workers have finished the epoch, at once if they already have. While no partition is
        free it ticks empty steps. A new iterator continues from the last tick.

        Raises:
            Conflict: the epoch began with other partitions or another seed, or an earlier one is unfinished.
            RuntimeError: a batch was requested before the previous one's tick.
        """
        if epoch < 0:
            raise InvalidArgument(f"epoch must be at least 0, not {epoch}")
        step, reader, pause = worker._open_step, _Reader(self, worker, epoch), _PAUSE_MIN
        iterator = step.begin_iteration()
        try:
            while True:
                step.require_empty(iterator)
                samples, progress = reader.take(self._step_size)
                if reader.is_finished:
                    return
                if samples:
                    batch, pause = self._batch(samples), _PAUSE_MIN
                    step.fill(progress)
                    yield batch
                    continue
                if worker.job.staleness is None and not progress:
                    time.sleep(pause)
                    pause = min(2 * pause, _PAUSE_MAX)
                step.fill(progress)
                worker.tick(worker.cursor)
        finally:
            if step.iterator is iterator:
                step.is_abandoned = True

    def _batch(self, samples: list[Any]) -> Any:
        size = self._batch_size
        batches = [self._collate(samples[at : at + size]) for at in range(0, len(samples), size)]
        return batches if self._micro_batches else batches[0]

    def _samples(self, index: int, offset: int) -> Iterator[Any]:
        partition = self._partitions[index]
        if self._read is None:
            return iter(partition[offset:])
        samples = iter(self._read(partition))
        if sum(1 for _ in islice(samples, offset)) < offset:
            raise InvalidArgument(
                f"partition {partition!r} has fewer than the {offset} samples already trained: "
                "read= must return the same samples every time"
            )
        return samples


class _Reader:
    """Leases and reads partitions in turn. The job first returns those that the worker already holds."""

    def __init__(self, data: Partitions, worker: Worker, epoch: int):
        self.is_finished = False
        self._data, self._worker, self._epoch = data, worker, epoch
        self._order = list(range(len(data._partitions)))
        if data._seed is not None:
            self._order.sort(key=lambda index: _hash([data._seed, epoch, index]))
        self._partition = self._offset = 0
        self._rest: Iterator[Any] = iter(())
        #: The current partition's next sample, read early so that the last batch can finish the partition.
        self._ahead: list[Any] = []

    def take(self, count: int) -> tuple[list[Any], list[Progress]]:
        """Up to `count` samples, and the progress that must be ticked before the next call."""
        samples: list[Any] = []
        progress: list[Progress] = []
        while (wanted := count - len(samples)) and (self._ahead or self._lease([one[0] for one in progress])):
            taken = [*self._ahead, *islice(self._rest, wanted + 1 - len(self._ahead))]
            taken, self._ahead = taken[:wanted], taken[wanted:]
            samples += taken
            self._offset += len(taken)
            progress.append((self._partition, self._offset, not self._ahead))
        return samples, progress

    def _lease(self, held: list[int]) -> bool:
        # A partition whose finishing tick is still in flight would be returned again.
        self._worker._drain()
        leased, self.is_finished = self._worker._handle.lease_partition(
            self._epoch, len(self._order), self._data._fingerprint, held
        )
        if leased is not None:
            self._partition, self._offset = leased
            self._rest = self._data._samples(self._order[self._partition], self._offset)
        return leased is not None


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
