"""Leased data partitions as a PyTorch dataset."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any, NoReturn

from torch.utils.data import IterableDataset, default_collate, get_worker_info

from evershard.job import Worker
from evershard.open_step import ONE_BATCH_PER_TICK
from evershard.partitions import Partitions


class PartitionDataset(IterableDataset):
    """A worker's share of the job's data, in whole batches. Call ``worker.tick()`` after each.

    Iterate over it directly or with ``DataLoader(dataset, batch_size=None)``. The other arguments are those of
    :class:`evershard.Partitions`, except that `collate` defaults to PyTorch's ``default_collate``.
    """

    def __init__(
        self,
        worker: Worker,
        partitions: Iterable[Any],
        batch_size: int,
        read: Callable[[Any], Iterable[Any]] | None = None,
        **options: Any,
    ):
        #: Assign a new one after joining the job again.
        self.worker = worker
        self._data = Partitions(partitions, batch_size, read, **{"collate": default_collate, **options})
        self._epoch = 0
        self._finished: tuple[Worker, int] | None = None

    def set_epoch(self, epoch: int) -> None:
        """Selects the epoch of the next iteration. One that the job has finished yields nothing."""
        self._epoch, self._finished = epoch, None

    def __iter__(self) -> Iterator[Any]:
        if get_worker_info() is not None:
            raise RuntimeError(ONE_BATCH_PER_TICK)
        current = (self.worker, self._epoch)
        if current == self._finished:
            raise RuntimeError(f"epoch {self._epoch} is finished: call set_epoch() before each epoch")
        yield from self._data.batches(*current)
        self._finished = current

    def __reduce__(self) -> NoReturn:
        raise TypeError(f"a PartitionDataset cannot be sent to another process: {ONE_BATCH_PER_TICK}")
