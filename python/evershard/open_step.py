"""The leased samples that a worker's next tick records, and the checks that keep them with their gradients."""

from __future__ import annotations

import threading
import weakref
from typing import Protocol

#: Partition, number of its samples consumed, and whether those are all.
Progress = tuple[int, int, bool]

ONE_BATCH_PER_TICK = (
    "leased data needs one worker.tick() after each batch, in the thread that took the batch. "
    "Use micro_batches= to accumulate gradients, DataLoader(batch_size=None, num_workers=0) and "
    "Prefetch(depth=0); to read ahead, do so inside the read function"
)


class GradientHolder(Protocol):
    """Keeps gradients between ``backward()`` and their push."""

    def _check_leased_step(self) -> None:
        """Raises if a tick now would record samples without their gradients."""


class OpenStep:
    """The state of one worker since its last tick."""

    def __init__(self) -> None:
        #: Whether the worker has pushed, or has begun a tick that did not return.
        self.needs_tick = False
        self.holders: weakref.WeakSet[GradientHolder] = weakref.WeakSet()
        #: Identifies the worker's latest iterator over leased data, if it ever had one.
        self.iterator: object = None
        #: Whether that iterator was closed, as by ``break``.
        self.is_abandoned = False
        self._progress: list[Progress] = []
        self._thread = 0

    def begin_iteration(self) -> object:
        """Replaces the previous iterator. A batch that it yielded and nobody trained is yielded again."""
        self._require_untrained()
        self.iterator, self.is_abandoned, self._progress = object(), False, []
        return self.iterator

    def require_empty(self, iterator: object) -> None:
        """Raises unless `iterator` may fill this step, or end it as an empty one."""
        if iterator is not self.iterator:
            raise RuntimeError("a newer iterator has taken over this worker's partitions: use one at a time")
        if self._progress:
            raise RuntimeError(ONE_BATCH_PER_TICK)
        self._require_untrained()

    def fill(self, progress: list[Progress]) -> None:
        """Sets what the next tick records."""
        self._progress, self._thread = progress, threading.get_ident()

    def begin_tick(self) -> list[Progress]:
        """Returns the progress to record, which is the same for a repeated tick."""
        if self._progress:
            if self._thread != threading.get_ident():
                raise RuntimeError(ONE_BATCH_PER_TICK)
            self._check_holders()
            if self.is_abandoned and not self.needs_tick:
                self._progress = []
        self.needs_tick = True
        return self._progress

    def end_tick(self) -> None:
        """Begins the next step."""
        self._progress, self.needs_tick = [], False

    def _require_untrained(self) -> None:
        self._check_holders()
        if self.needs_tick:
            raise RuntimeError("the worker's step is still open: call worker.tick() before taking a batch")

    def _check_holders(self) -> None:
        for holder in self.holders:
            holder._check_leased_step()
