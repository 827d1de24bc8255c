"""One loop over `Run.batches`: it commits a step when the next batch is requested, or when the loop ends."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator
from typing import Any

from torch.utils.data import DataLoader

from evershard._data.leased_batches import LeasedBatches
from evershard._run.position import loaders
from evershard._run.position.generator_states import GeneratorStates
from evershard._run.position.position import BEFORE, INSIDE, Place
from evershard._run.position.progress import Progress
from evershard._run.ranks.watchdog import Watchdog
from evershard._torch.data import PartitionDataset, partitions_of
from evershard.job import Worker
from evershard.partitions import Partitions
from evershard.streams import Stream

#: Wraps an iterator in a `pipeline`.
Pipelined = Callable[[Iterator[Any]], Iterator[Any]]


class Loop:
    """Starts or continues the loop at `place`."""

    def __init__(
        self,
        progress: Progress,
        memory: loaders.Loaders,
        marks: GeneratorStates,
        watchdog: Watchdog,
        data: Any,
        place: Place,
    ):
        self.progress, self.place, self.is_open = progress, place, True
        self._loaders, self._marks, self._watchdog, self._data = memory, marks, watchdog, data
        self._is_leased = leased_data(data) is not None
        self._has_batch = self._is_reading = False
        self._source: Any = None
        self._batches: Any = None
        self._start: dict[str, Any] = {}
        self._steps_before = -1
        #: The state of the loader before its next batch. None once that has been too large to keep.
        self._position: bytes | None = b""

    @property
    def has_trained(self) -> bool:
        """Also before a restart."""
        return bool(self.progress.at.steps > self._steps_before)

    @property
    def has_batch(self) -> bool:
        return self._has_batch and self.is_open

    @property
    def awaits_events(self) -> bool:
        return self._is_reading and isinstance(self._data, Stream)

    def start(self, worker: Worker, epoch: int | None, pipelined: Pipelined) -> None:
        progress, at, data = self.progress, self.progress.at, self._data
        self._watchdog.note_loop(is_open=True)
        is_resumed = progress.target == self.place and at.moment == INSIDE
        if not is_resumed or self._is_leased:
            progress.arrive()
            self._marks.before_loop(self.place[2])
            progress.commit(self.place, BEFORE)
        if not is_resumed:
            at.begin_loop()
            self._steps_before = at.steps
        if self._is_leased:
            self._source = _lease(data, worker, at.leased_epochs)
            at.enter_loop(None, at.batches)
        else:
            if epoch is not None:
                loaders.set_epoch(data, epoch)
            if is_resumed:
                self._start = at.start or {}
                self._position = self._loaders.position(self._start, at.loader)
                self._source, count = self._loaders.resume(data, self.place, self._start, at.batches, at.loader)
                at.enter_loop(self._start, count)
                progress.arrive()
            else:
                self._source, self._start = self._loaders.begin(data, self.place)
                if isinstance(self._source, LeasedBatches):
                    raise TypeError("give batches() the Partitions, PartitionDataset or Stream itself")
                at.enter_loop(self._start, 0)
        self._batches = pipelined(self._source)

    def commit(self) -> None:
        """Ends the last batch."""
        if self._has_batch:
            self._has_batch = False
            self._count_batch()
            # The job records each leased batch, also one that the loop has skipped.
            self.progress.commit(self.place, INSIDE, is_forced=self._is_leased)

    def next(self) -> Any:
        self._is_reading = True
        batch = next(self._batches)
        self._has_batch, self._is_reading = True, False
        if not self._is_leased:
            loaders.note_batch(self._start, self.progress.at.batches, batch)
            self._start["before_last"] = self._position or None
        return batch

    def close(self, is_exhausted: bool) -> None:
        """Stops reading, and notes what later loops need. It commits nothing."""
        self.is_open = False
        if self._has_batch:
            self._count_batch()
        self.stop()
        if not self._is_leased:
            self._loaders.end(self._data, self.place)
        self.progress.at.end_loop(self.place[2], self.progress.generators.get(), is_exhausted, self._is_leased)
        self.progress.end_outer()

    def stop(self) -> None:
        """Stops reading."""
        source, self._source, self.is_open = self._source, None, False
        self._watchdog.note_loop(is_open=False)
        self.stop_pipeline()
        if isinstance(source, LeasedBatches):
            source.close()

    def stop_pipeline(self) -> None:
        batches, self._batches = self._batches, None
        if batches is not None:
            batches.close()

    def _count_batch(self) -> None:
        is_stateful = not self._is_leased and loaders.is_stateful(self._data)
        state = copy.copy(self._data.state_dict()) if is_stateful else None
        self.progress.at.count_batch(state)
        if is_stateful and self._position is not None:
            self._position = loaders.packed(state)


class Batches:
    """What `Run.batches` returns. It has the length of its data, and each iteration is a new loop."""

    def __init__(self, data: Any, iterate: Callable[[], Iterator[Any]]):
        self._data, self._iterate = data, iterate
        self._begun: Iterator[Any] | None = None

    def __iter__(self) -> Iterator[Any]:
        return self._begun or self._iterate()

    def __next__(self) -> Any:
        self._begun = iter(self)
        return next(self._begun)

    def __len__(self) -> int:
        return len(self._data)


def leased_data(data: Any) -> Any:
    source = data.dataset if isinstance(data, DataLoader) else data
    return source if isinstance(source, (Partitions, PartitionDataset, Stream)) else None


def _lease(data: Any, worker: Worker, epoch: int) -> Iterator[Any]:
    source = leased_data(data)
    if isinstance(source, Stream):
        return source.batches(worker)
    if partitions_of(source)._lookahead:
        raise ValueError("Run trains each leased batch before it takes the next: remove lookahead=")
    if isinstance(source, Partitions):
        return source.batches(worker, epoch)
    source.worker = worker
    source.set_epoch(epoch)
    return iter(data)
