"""Rows of the next batches, pulled while the model computes.

::

    with Prefetch(group, batches, inputs=lambda batch: {"user": batch.user, "item": batch.item}) as ready:
        for batch in ready:
            out = group(batch)                       # the rows are here already
            loss_of(out, batch.batch.label).backward()
            worker.tick(...)

A thread takes the next batches and pulls their rows, at most ``depth`` of them ahead of the batch that was given last.

What a prefetched row is: the pull for batch *n* begins after batch *n - depth* was asked for, and not before. So, when each
batch is trained, pushed and ticked before the next one is asked for:

* it has the pushes of this process for batches before *n - depth*, and may or may not have those for the ``depth`` batches
  since: without prefetching it has all of them (read-your-writes);
* in a job whose staleness is *s*, it has of every other worker the first *n - depth - s* steps. :attr:`Prefetch.staleness` is
  that sum. A training that shall never read further back than *t* steps has a job with a staleness of *t - depth*;
* a worker with *f* steps in flight (:meth:`evershard.Job.worker`) makes it *f* steps more, of its own pushes too.

Rows that nobody writes to are the same as without prefetching, and so is the model's output.

In a job with a staleness of 0 every pull must have all of the last step: nothing is pulled ahead there. :class:`Prefetch` then
pulls each batch when it is asked for (:attr:`Prefetch.depth` is 0), and the same program runs in step.

Leased data is read ahead too, and each tick records the batch that was given last.

Not here: what is pulled, and what becomes of it (modules.py).
"""

from __future__ import annotations

import collections
import contextlib
import threading
import weakref
from concurrent.futures import InvalidStateError
from typing import Any, Callable, Dict, Iterable, Iterator, List, Mapping, Optional

from evershard._step.threads import Lane
from evershard._torch.device import pool_ahead
from evershard._data.leased_batches import LeasedBatches

__all__ = ["Prefetch", "Prefetched"]


class Prefetched:
    """A batch whose rows were pulled: an :class:`evershard.torch.EmbeddingGroup` takes it in place of inputs.

    Superseded by :meth:`Run.batches` and :func:`pipeline`, which yield the batches unchanged.
    """

    def __init__(self, group: Any, batch: Any, inputs: Mapping[str, Any], requests: List[Any], rows: List[Any], ahead: bool):
        #: The batch, as the iterable gave it.
        self.batch = batch
        #: What ``inputs`` made of it: arguments of the group's embeddings, by name.
        self.inputs = inputs
        #: What the group asked for, in its own words.
        self.requests = requests
        self._group = group
        self._rows = rows
        self._ahead = ahead

    def rows_for(self, group: Any) -> List[Any]:
        """The rows, for the group that they were pulled for.

        Raises:
            ValueError: for another group, or for a step of a job that must not read behind its last step.
        """
        if group is not self._group:
            raise ValueError("these rows were prefetched for another EmbeddingGroup: use the one given to Prefetch")
        if self._ahead and _in_step(group.worker):
            raise ValueError(
                "a job with a staleness of 0 cannot use prefetched rows: set the group's worker before creating "
                "Prefetch"
            )
        return self._rows


class Prefetch:
    """Pulls the rows of the next batches on a thread, which makes them stale. Yields a :class:`Prefetched` for each.

    Superseded by :meth:`Run.batches` and :func:`pipeline`, which pull rows early without making them stale.

    In an SSP or ASP job without a `Run`, this class can pull through a failover, and ``job.worker(steps_in_flight=)``
    can push through one. Their staleness adds up. Size both to cover twice the failover time: with steps of 50 ms, use
    ``steps_in_flight=14`` and ``depth=15``.

    Args:
        group: the :class:`evershard.torch.EmbeddingGroup` that will take them; its ``worker`` must be set before.
        batches: iterated over by the thread. A ``DataLoader`` starts its processes here, before the thread.
            Do not pass a `PartitionDataset` or its loader.
        inputs: called by the thread: the group's inputs for a batch. By default the batch itself.
        depth: how many batches ahead; 1 is double buffering. 0: each is pulled when it is asked for.

    An exception of ``batches``, ``inputs`` or a pull is raised where its batch would have been given, and ends the iteration.
    The thread ends with the last batch, with :meth:`close` (the ``with`` block), or when the iterator is forgotten.
    """

    def __init__(
        self,
        group: Any,
        batches: Iterable[Any],
        inputs: Optional[Callable[[Any], Mapping[str, Any]]] = None,
        depth: int = 1,
    ):
        if depth < 0:
            raise ValueError(f"depth must be at least 0, not {depth}")
        worker = group.worker
        #: Batches that are pulled ahead: 0 in a job with a staleness of 0.
        self.depth = 0 if _in_step(worker) else depth
        #: How many steps a row may be behind other workers', the prefetching included; None: any number, or no job.
        self.staleness: Optional[int] = None
        if worker is not None and worker.job.staleness is not None:
            self.staleness = worker.job.staleness + worker.steps_in_flight + self.depth
        self._source = _Source(group, iter(batches), inputs, self.depth > 0)
        self._owns_leased = self._source.leased is not None and self._source.leased is not batches
        self._feed: Optional[_Feed] = None
        if self.depth > 0 and self._source.leased is None:
            self._start_feed()

    @property
    def waiting(self) -> int:
        """Batches that are ready now."""
        return 0 if self._feed is None else self._feed.waiting()

    def close(self) -> None:
        """Ends the thread, after the pull that it is at. What was pulled ahead is forgotten.

        When ``batches`` gives nothing for some seconds, the thread is left there: it pulls nothing after that.
        """
        if self._feed is not None:
            self._feed.stop()
            self._feed.join()
        self._source.over = True
        if self._owns_leased:
            self._source.leased.close()

    def __iter__(self) -> Iterator[Prefetched]:
        return self

    def __next__(self) -> Prefetched:
        if self._source.over:
            raise StopIteration
        try:
            if self.depth > 0 and self._source.leased is not None:
                return self._next_leased(self._source.leased)
            return self._source.next() if self._feed is None else self._feed.next()
        except BaseException:
            # Also Ctrl-C while it waits: a batch must not be skipped unnoticed.
            self._source.over = True
            if self._feed is not None:
                self._feed.stop()
            raise

    def __enter__(self) -> "Prefetch":
        return self

    def __exit__(self, *error: Any) -> None:
        self.close()

    def _start_feed(self) -> None:
        self._feed = _Feed(self._source, self.depth)
        # The thread knows the feed and not this iterator, so that forgetting the iterator ends it.
        self._stop_feed = weakref.finalize(self, self._feed.stop)
        self._stop_feed.atexit = False

    def _next_leased(self, leased: LeasedBatches) -> Prefetched:
        """The thread ends when no partition is free, because only this thread may tick while it waits for one."""
        if self._feed is not None:
            try:
                ready = self._feed.next()
            except StopIteration:
                self._stop_feed.detach()
                self._feed = None
            else:
                if next(leased) is not ready.batch:
                    leased.close()
                    raise RuntimeError("another loop took a leased batch that Prefetch had read: use one at a time")
                return ready
        if self._source.over:
            raise StopIteration
        ready = self._source.prepare(next(leased))
        # An earlier consumer of the same iterator may have read ahead.
        if not leased.waiting:
            self._start_feed()
        return ready


class _Source:
    """Batches, one after the other, with their rows."""

    def __init__(self, group: Any, batches: Iterator[Any], inputs: Optional[Callable[[Any], Any]], ahead: bool):
        self.over = False
        #: Whether the next batch is waited for.
        self.is_reading = False
        self._group = group
        self._batches = batches
        self.leased = batches if isinstance(batches, LeasedBatches) else None
        self._inputs = inputs
        self._ahead = ahead

    def next(self) -> Prefetched:
        self.is_reading = True
        try:
            if self._ahead and self.leased is not None:
                step = self.leased.read_ahead()
                if step is None:
                    raise StopIteration
                batch = step.batch
            else:
                batch = next(self._batches)
        finally:
            self.is_reading = False
        return self.prepare(batch)

    def prepare(self, batch: Any) -> Prefetched:
        if self.over:
            # Nobody may be waiting for this thread any more: no native call from here on.
            raise StopIteration
        inputs: Dict[str, Any] = dict(batch if self._inputs is None else self._inputs(batch))
        if self._ahead:
            _refuse_what_learns(inputs)
        requests = self._group.plan_requests(inputs)
        rows = self._group.pull_requests(requests)
        if self._ahead:
            pool_ahead([(request.pooling, values) for request, values in zip(requests, rows) if request.pooling])
        return Prefetched(self._group, batch, inputs, requests, rows, self._ahead)


class _Feed:
    """The thread and what it has ready.

    Invariant: batches pulled or being pulled, and not yet asked for, are `depth` at most: each is a task of the lane, and
    each batch that is asked for adds one.
    """

    def __init__(self, source: _Source, depth: int):
        self.source = source
        self._lane = Lane("evershard-prefetch", depth + 1, lambda: source.is_reading, lambda: setattr(source, "over", True))
        self.thread = self._lane.thread
        self._has_ended = False
        self._tasks = collections.deque(self._lane.submit(self._read) for _ in range(depth))

    def waiting(self) -> int:
        """An error, or the end, counts as one batch."""
        failed = [task.exception() is not None for task in self._tasks.copy() if task.done()]
        return failed.count(False) + any(failed)

    def next(self) -> Prefetched:
        # The batch that is given is not ahead any more: the thread may go on with another.
        self._tasks.append(self._lane.submit(self._read))
        try:
            return self._tasks[0].result()
        finally:
            self._tasks.popleft()

    def stop(self) -> None:
        self.source.over = True
        self._lane.close()

    def join(self) -> None:
        if self.thread is threading.current_thread():
            return
        self.thread.finish()
        # If it is left with its batches, this tells a waiting reader that they have ended.
        for task in self._tasks.copy():
            with contextlib.suppress(InvalidStateError):
                task.set_exception(StopIteration())

    def _read(self) -> Prefetched:
        if self.source.over or self._has_ended:
            raise StopIteration
        try:
            return self.source.next()
        except BaseException:
            self._has_ended = True
            self._lane.close()
            raise


def _in_step(worker: Any) -> bool:
    return worker is not None and worker.job.staleness == 0


def _refuse_what_learns(inputs: Mapping[str, Any]) -> None:
    """An input made ahead of the last optimizer step must not be what that step changes."""
    for name, value in inputs.items():
        for part in value if isinstance(value, (tuple, list)) else (value,):
            if getattr(part, "requires_grad", False):
                raise ValueError(
                    f"cannot prefetch input {name!r}, which requires a gradient: detach it, or call the group without "
                    "Prefetch"
                )
