"""The iterator over leased data. It binds each batch to the tick of its step, and keeps idle workers stepping.

Reading and binding are separate, so that a consumer can read ahead. Under BSP the job's progress changes only when
all workers have ticked, so the ranks of DDP see the end of an epoch after the same step without asking each other.
With resident rows, it changes only at a commit. So a tick commits unless every rank has read its next step already.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable
from typing import Any, Protocol

from evershard._data.leases import Leases
from evershard._data.open_step import Iteration, Leased, Ranks, open_step_of
from evershard._step.hooks import Progress
from evershard.job import Worker, step_of

#: Seconds between the empty steps of an idle ASP worker. In other modes the tick itself waits.
_PAUSE_MIN, _PAUSE_MAX = 0.02, 0.5

#: Set by the PyTorch integration.
find_ranks: Callable[[Worker], Ranks] | None = None


class Source(Protocol):
    """Leases and reads one worker's share of the data. It never ticks."""

    worker: Worker
    lookahead: int
    #: A number below 2**63 on which the ranks must agree.
    identity: int
    #: Whether the job has finished the data, as of the last `read` that returned None.
    is_finished: bool
    #: Whether the job has given this source any partition.
    has_leased: bool

    def open(self, leases: Leases, is_padded: bool) -> None:
        """It keeps `leases` up to date. With `is_padded`, all steps have the same number of micro-batches."""

    def read(self) -> Leased | None:
        """The next step's samples. None if the job has none for this worker now."""

    def take_progress(self) -> list[Progress]:
        """Progress that no batch has carried, such as the end of an empty partition."""

    def empty(self) -> Leased | None:
        """A step without samples or progress. None if there is no sample to derive its batch from."""

    def close(self) -> None:
        """Stops reading."""


class LeasedBatches:
    """``next()`` returns a batch, and binds its progress to the calling thread's next tick.

    `begin` is called by the first ``next()``, and `end` after the last batch. An error ends the iteration.
    """

    def __init__(self, begin: Callable[[], Source], end: Callable[[], None] | None = None):
        self._begin, self._end = begin, end
        self._started: tuple[Source, Iteration] | None = None
        self._ready: deque[Leased] = deque()
        self._error: Exception | None = None
        self._is_over = False
        self._pause = _PAUSE_MIN

    def read_ahead(self) -> Leased | None:
        """Reads one more step, which a later ``next()`` returns. It binds nothing, and runs no tick or collective.

        Returns None before the first ``next()``, and if nothing can be read now; only ``next()`` can tell the end of
        the data, and it raises an error of this call in its turn.
        """
        if self._started is None or self._error is not None:
            return None
        source, iteration = self._started
        try:
            leased = source.read() if iteration is open_step_of(step_of(source.worker)).iterator else None
        except Exception as error:
            self._error, leased = error, None
        except BaseException:
            # Ctrl-C may have dropped samples that the source counts as read.
            self.close()
            raise
        if leased is not None:
            self._ready.append(leased)
            iteration.lacks_next = False
        return leased

    def peek(self) -> list[Any]:
        """The batch that ``next()`` returns next, in a list. Empty where `read_ahead` returns None."""
        return [self._ready[0].batch] if self._ready or self.read_ahead() else []

    def close(self) -> None:
        """Ends the iteration. A later tick records the last batch only if its gradients were pushed."""
        started, self._started, self._is_over = self._started, None, True
        self._ready.clear()
        if started is not None:
            started[1].is_abandoned = True
            started[0].close()

    __del__ = close

    def __iter__(self) -> LeasedBatches:
        return self

    def __next__(self) -> Any:
        if self._is_over:
            raise StopIteration
        try:
            is_first = self._started is None
            source, iteration = self._started = self._started or self._start()
            leased = self._take(source, iteration, is_first)
        except BaseException:
            self.close()
            raise
        if leased is not None:
            open_step_of(step_of(source.worker)).bind(leased)
            return leased.batch
        self._started, self._is_over = None, True
        source.close()
        if self._end is not None:
            self._end()
        raise StopIteration

    def _start(self) -> tuple[Source, Iteration]:
        source = self._begin()
        worker = source.worker
        iteration = Iteration(source.lookahead, find_ranks(worker) if find_ranks else None)
        open_step_of(step_of(worker)).begin_iteration(iteration)
        ranks = lockstep_of(iteration)
        if ranks is not None:
            # This also makes every rank join, and so discard its predecessor's open step, before any rank ticks.
            identities, clocks = zip(*ranks.gather([source.identity, worker.clock]))
            if len(set(identities)) > 1:
                raise RuntimeError("the ranks differ in job, data, epoch, micro_batches or lookahead: use the same")
            if worker.clock < max(clocks):
                # The rank joined while the servers were applying its predecessor's step. That step is not repeated.
                step_of(worker).handle.tick(worker.cursor, [])
        source.open(iteration.leases, ranks is not None)
        return source, iteration

    def _take(self, source: Source, iteration: Iteration, is_first: bool) -> Leased | None:
        worker, step, ranks = source.worker, open_step_of(step_of(source.worker)), lockstep_of(iteration)
        while True:
            step.require_room(iteration)
            leased = self._read(source.read)
            iteration.lacks_next = not self._ready
            is_early = step.current is not None
            state = [leased is not None, source.is_finished and leased is None, source.has_leased]
            # Here the job cannot answer for all ranks: a predecessor's step or one of theirs is still to end.
            if ranks is not None and (is_first or is_early):
                state = [any(column) for column in zip(*ranks.gather(list(map(int, state))))]
            has_samples, is_finished, has_leased = state
            if is_finished:
                return None
            if leased is not None:
                self._pause = _PAUSE_MIN
                return leased
            progress = source.take_progress()
            if is_early and has_leased and not has_samples and (ranks is not None or _is_alone(worker)):
                step.extend(progress)
                return None
            if worker.job.staleness is None and not progress:
                time.sleep(self._pause)
                self._pause = min(2 * self._pause, _PAUSE_MAX)
            empty = source.empty() if ranks is not None or is_early else None
            if empty is not None:
                return empty._replace(progress=progress)
            step.bind(Leased(None, progress))
            worker.tick(worker.cursor)

    def _read(self, read: Callable[[], Leased | None]) -> Leased | None:
        if self._ready:
            return self._ready.popleft()
        if self._error is not None:
            raise self._error
        return read()


def lockstep_of(iteration: Iteration) -> Ranks | None:
    """The ranks, if there are several."""
    return iteration.ranks if iteration.ranks is not None and iteration.ranks.count > 1 else None


def _is_alone(worker: Worker) -> bool:
    return all(one["rank"] == worker.rank or one["state"] == "done" for one in worker.job.describe()["workers"])
