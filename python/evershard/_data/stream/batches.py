"""The iterator over a stream. It decides when a worker steps: for events, for progress, or because others wait.

A quiet stream has no ticks, so the iterator also commits the last steps of a worker with resident rows.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator
from typing import Any

from evershard._data.leased_batches import LeasedBatches, lockstep_of
from evershard._data.open_step import Iteration, Leased, open_step_of
from evershard._data.stream.feed import Feed
from evershard._step.step import Step, TickRanks
from evershard.errors import StreamError
from evershard.job import step_of

#: Seconds between reads of a source that has too few events.
_PAUSE_MIN, _PAUSE_MAX = 0.001, 0.05


class StreamBatches(LeasedBatches):
    """Its source is a `Feed`, and it never ends."""

    def __init__(self, begin: Callable[[], Any]):
        super().__init__(begin)

    def close(self) -> None:
        if self._started is not None:
            # The cycle would keep a forgotten worker's lease until the next garbage collection.
            self._started[1].during_tick = contextlib.nullcontext
        super().close()

    __del__ = close

    def _take(self, source: Any, iteration: Iteration, is_first: bool) -> Leased:
        worker, pauses = source.worker, _pauses()
        # A rank that waits in a tick's collective has not reached the servers, so they cannot tell an idle one.
        ranks = lockstep_of(iteration) or step_of(worker).tick_ranks
        open_step, iteration.during_tick = open_step_of(step_of(worker)), source.filling
        while True:
            open_step.require_room(iteration)
            source.note_clock()
            if (resident := step_of(worker).resident) is not None:
                iteration.leases.note_clock(resident.committed_clock)
            try:
                leased = self._alone(source, pauses) if ranks is None else self._together(source, ranks, pauses)
            except StreamError:
                # A seek past the error must not skip a batch whose tick is still in flight.
                step_of(worker).drain()
                raise
            if leased is not None and (leased.samples or leased.is_padded):
                return leased
            if leased is not None:
                open_step.bind(leased)
                worker.tick(worker.cursor)

    def _alone(self, feed: Feed, pauses: Iterator[float]) -> Leased | None:
        leased = self._read(feed.read)
        if leased is not None:
            return leased
        step = step_of(feed.worker)
        if feed.seconds_left and _is_commit_due(step):
            _commit(step)
        left = feed.seconds_left
        if left and not feed.demand.wait(feed.worker.clock, min(next(pauses), left)):
            return None
        return self._read(feed.read) or feed.flush()

    def _together(self, feed: Feed, ranks: TickRanks, pauses: Iterator[float]) -> Leased | None:
        """Each round is one collective, so none waits for the next event."""
        leased, error = None, None
        try:
            leased = self._read(feed.read)
        except StreamError as failed:
            error = failed
        own = [error is not None, leased is not None or not feed.seconds_left, leased is not None or feed.has_events]
        step = step_of(feed.worker)
        own += [bool(feed.model), _is_commit_due(step)]
        has_failed, is_due, has_events, has_model, is_commit_due = zip(*ranks.gather(list(map(int, own))))
        if any(has_failed):
            shared = ranks.share(error, has_failed.index(1))
            raise error or shared
        if not any(is_due):
            if any(is_commit_due):
                _commit(step)
            time.sleep(min(next(pauses), feed.seconds_left))
            return None
        needs_batch = any(has_events) and feed.is_padded
        if needs_batch and not all(has_model):
            feed.model = ranks.share(feed.model, has_model.index(1))
        return leased or feed.flush(needs_batch)


def _is_commit_due(step: Step) -> bool:
    """Raises the error of a failed commit, which no tick would report."""
    if step.resident is None:
        return False
    step.queue.raise_failure()
    return step.resident.is_due


def _commit(step: Step) -> None:
    """It does nothing if the script has changed large layers after its own ``run.commit()``."""
    if step.resident is not None:
        step.resident.commit_if_possible()


def _pauses() -> Iterator[float]:
    pause = _PAUSE_MIN
    while True:
        yield pause
        pause = min(2 * pause, _PAUSE_MAX)
