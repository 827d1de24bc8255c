"""Leased data partitions as a PyTorch dataset.

A worker's leases and ticks belong to its own process. So a ``DataLoader`` over the dataset gets an iterator that leases
here, and runs the lanes (_data/partition_lane.py) in a second ``DataLoader`` with the same options.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NoReturn

from torch.utils.data import DataLoader, IterableDataset, default_collate, get_worker_info

from evershard._data.leased_batches import LeasedBatches
from evershard._data.partition_lane import Lane, Reply, Request
from evershard._data.partition_source import Lanes, PartitionSource
from evershard._torch.compat import patches, private
from evershard._torch.data import lockstep
from evershard.job import Worker
from evershard.partitions import Partitions

_USE_DIRECTLY = (
    "give the PartitionDataset itself to DataLoader(batch_size=None), and batch with its batch_size= and collate=. A "
    "dataset that wraps it or overrides __iter__ needs DataLoader(batch_size=None, num_workers=0)"
)
_LOADER_OPTIONS = (
    "num_workers",
    "pin_memory",
    "pin_memory_device",
    "timeout",
    "worker_init_fn",
    "multiprocessing_context",
    "generator",
    "prefetch_factor",
    "persistent_workers",
)


class PartitionDataset(IterableDataset):
    """A worker's share of the job's data, in whole batches. Call ``worker.tick()`` after each.

    Iterate over it directly or with ``DataLoader(dataset, batch_size=None, num_workers=n)``. The other arguments are
    those of :class:`evershard.Partitions`, except that `collate` defaults to PyTorch's ``default_collate``.

    Under DDP, a rank without a partition gets empty batches. To build one, it collates the data's first sample alone
    and with a copy, and removes what grew: ``int64[1, 5]`` and ``int64[2, 5]`` give ``int64[0, 5]``. If nothing grows,
    as when every batch is padded to one size, it calls ``collate([])``, which must return the empty batch. An empty
    batch's non-finite gradients become zero. In a step that mixes samples and empty micro-batches, so do those of any
    pass with a non-finite loss.

    In a job without a `Run`, Lightning and accelerate take each batch early, so pass ``lookahead=1``, and train every
    batch in order.

    | Raises | Alternative |
    |---|---|
    | Batching in ``DataLoader`` | The dataset's `batch_size` and `collate` |
    | Loader processes over a wrapper or an overridden ``__iter__`` | Transform in `read`, `collate` or ``collate_fn`` |
    | Taking batches in another thread | Loader processes |
    | ``accelerator.prepare(loader)`` with several processes | The unprepared loader |
    """

    def __init__(
        self,
        worker: Worker,
        partitions: Iterable[Any],
        batch_size: int,
        read: Callable[[Any], Iterable[Any]] | None = None,
        **options: Any,
    ):
        patches.wrap("iterate loader", _iterate)
        #: Assign a new one after joining the job again.
        self.worker = worker
        self._data = Partitions(partitions, batch_size, read, **{"collate": default_collate, **options})
        self._epoch = 0
        self._finished: tuple[Worker, int] | None = None

    def set_epoch(self, epoch: int) -> None:
        """Selects the epoch of the next iteration. One that the job has finished yields nothing."""
        self._epoch, self._finished = epoch, None

    def __iter__(self) -> Iterator[Any]:
        return self._batches(None)

    def __reduce__(self) -> NoReturn:
        raise TypeError(f"a PartitionDataset cannot be sent to another process: {_USE_DIRECTLY}")

    def _batches(self, lanes: Lanes | None) -> LeasedBatches:
        current: Any = None

        def begin() -> PartitionSource:
            nonlocal current
            if get_worker_info() is not None:
                raise RuntimeError(f"a PartitionDataset cannot be read in another process: {_USE_DIRECTLY}")
            current = (self.worker, self._epoch)
            if current == self._finished:
                raise RuntimeError(f"epoch {self._epoch} is finished: call set_epoch() before each epoch")
            return self._data._source(self.worker, self._epoch, lanes)

        return LeasedBatches(begin, lambda: setattr(self, "_finished", current))


def partitions_of(data: Partitions | PartitionDataset) -> Partitions:
    return data if isinstance(data, Partitions) else data._data


class _LoaderLane(Lane):
    def __getitem__(self, request: Request) -> Reply:
        process = get_worker_info()
        if process is not None and process.id != request.lane:
            raise RuntimeError("this DataLoader does not use its processes in turn: pass persistent_workers=False")
        return super().__getitem__(request)


class _Requests:
    """The sampler of the inner loader."""

    requests: Iterator[Request] = iter(())

    def __iter__(self) -> Iterator[Request]:
        return self.requests


def _unchanged(reply: Reply) -> Reply:
    return reply


def _run(loader: DataLoader, requests: Iterator[Request]) -> Iterator[Reply]:
    inner = getattr(loader, "_evershard_lanes", None)
    if inner is None:
        dataset: Any = loader.dataset
        lane: Any = _LoaderLane(dataset._data._recipe._replace(finish=loader.collate_fn))
        options = {name: getattr(loader, name) for name in _LOADER_OPTIONS if hasattr(loader, name)}
        inner = DataLoader(lane, None, sampler=_Requests(), collate_fn=_unchanged, **options)  # type: ignore[arg-type]
        if loader.persistent_workers:
            loader._evershard_lanes = inner  # type: ignore[attr-defined]
    sampler: Any = inner.sampler
    sampler.requests = requests
    replies = iter(inner)
    try:
        yield from replies
    finally:
        # Left to the garbage collector after an error, each process takes five seconds to stop.
        if inner.num_workers and not inner.persistent_workers:
            private.stop_workers(replies)


def _refuse_dispatch(original: Any, dispatcher: Any, *args: Any, **kwargs: Any) -> Any:
    if isinstance(dispatcher.dataset, PartitionDataset) and dispatcher.state.num_processes > 1:
        raise RuntimeError(
            "accelerate would send rank 0's leased batches to all ranks, but each rank leases its own: "
            "do not pass this loader to accelerator.prepare()"
        )
    return original(dispatcher, *args, **kwargs)


def _iterate(original: Any, loader: DataLoader) -> Any:
    dataset = loader.dataset
    if isinstance(dataset, PartitionDataset):
        if dataset._data._lookahead and (loader.batch_size or 1) > 1:
            raise RuntimeError(f"this DataLoader would join several leased batches: {_USE_DIRECTLY}")
        # accelerate may be imported late. Its dispatcher gets here before it fetches a batch.
        patches.wrap("dispatch", _refuse_dispatch)
        is_plain = private.has_plain_iterator(loader) and loader.batch_size is None
        if is_plain and type(dataset).__iter__ is PartitionDataset.__iter__:
            return dataset._batches(Lanes(functools.partial(_run, loader), loader.num_workers))
    return original(loader)


lockstep.install()
