"""The worker that holds the resident tables, and commits their spans.

Each tick leaves a `Boundary`: the cursor and the local state of that moment. A commit cuts the changed rows at the last
boundary and copies its state. The worker's queue then stores that state on the cluster, and only after that the rows
and the clock. So the servers always have the whole run at one step. Invariants:

* at most one commit is in flight, and none follows a failed one;
* a boundary can be committed until the next step trains the rows, and only while its state is intact.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from time import monotonic, sleep
from typing import TYPE_CHECKING, NamedTuple

from evershard._step.hooks import BoundaryState, Progress, Tick
from evershard._step.queue import StepQueue
from evershard._step.resident import REMEDY, Capacity, Resident
from evershard._step.spans import Spans
from evershard._step.threads import owner
from evershard.errors import DeadlineExceeded, EvershardError
from evershard.timing import WAIT_FOR_COMMIT, Span

if TYPE_CHECKING:
    from evershard._evershard import Span as Cut
    from evershard._evershard import TableHandle, WorkerHandle

#: How often the background thread checks for an overdue commit, and how often another thread checks for its commit.
_WATCH_SECONDS, _POLL_SECONDS = 0.25, 0.005


class Arrival(NamedTuple):
    """What a tick or a commit records of one worker."""

    epoch: int
    cursor: bytes
    #: At most one entry for each partition.
    progress: list[Progress]

    def after(self, earlier: Arrival) -> Arrival:
        """With the progress of both."""
        return self._replace(progress=[*{one[0]: one for one in (*earlier.progress, *self.progress)}.values()])


class Boundary(NamedTuple):
    clock: int
    state: BoundaryState
    #: By rank, with the progress since the previous cut.
    arrivals: Sequence[Arrival]


class Holder(Resident):
    """By itself, it serves a job of one worker."""

    def __init__(
        self,
        queue: StepQueue,
        trained: Callable[[], list[TableHandle]],
        capacity: Capacity,
        timeout: float,
        spans: Spans,
    ):
        super().__init__(queue, trained, capacity, timeout)
        self.spans = spans
        self._epoch: int = queue.handle.epoch
        #: The last one, until its commit begins.
        self._boundary: Boundary | None = None
        self._last_state: BoundaryState | None = None

    @property
    def is_due(self) -> bool:
        rows = self.rows
        if rows is None or self.clock == self.cut_clock or not self._queue.is_idle:
            return False
        return rows.due() != "no" or self.spans.is_due(self.clock - self.cut_clock)

    @property
    def will_commit(self) -> bool:
        """Whether the next tick probably begins a commit."""
        need = "now" if self.rows is None or self.spans.is_first else self.rows.due()
        is_due = need == "soon" or self.spans.is_due(self.clock + 1 - self.cut_clock)
        return need == "now" or self.spans.is_scheduled(self.clock + 1) or (is_due and self._queue.is_idle)

    def begin_step(self) -> None:
        super().begin_step()
        if (state := self._last_state) is not None:
            state.expire()

    def tick(self, cursor: bytes, tick: Tick) -> None:
        assert tick.state is not None
        self._queue.raise_failure()
        self._require_open()
        self._trainer = owner()
        arrivals = self._gather(Arrival(self._epoch, cursor, [*tick.progress]), tick)
        with self._lock:
            earlier = arrivals if self._boundary is None else self._boundary.arrivals
            self._boundary = None
            if self.rows is not None:
                self.rows.tick()
            self._boundary = Boundary(self.clock + 1, tick.state, [*map(Arrival.after, arrivals, earlier)])
            self._last_state = tick.state
            self.clock, self.cursor, self.has_open_step = self.clock + 1, cursor, False
        rows = self.rows
        is_forced = rows is None or self.spans.is_first or tick.must_commit
        need = "now" if is_forced or rows is None else rows.due()
        if need == "now":
            with tick.waiting():
                self._complete(is_forced)
                self._begin_next_commit()
                # A span that was only too large needs no more.
                if is_forced or self._open_rows().due() == "now":
                    self.commit("a commit")
            self._yield_if_wanted()
        elif self.spans.is_scheduled(self.clock):
            self._begin_next_commit()
        elif self.unseen is None and (need == "soon" or self.spans.is_due(self.clock - self.cut_clock)):
            self._begin_commit()

    def commit(self, purpose: str, is_joint: bool = False) -> None:
        if self._is_closed:
            return
        if owner() is not self._trainer:
            return self._commit_for_other_thread(purpose)
        self._require_boundary(purpose)
        self._complete(is_joint)
        # The background thread may begin a commit at any time.
        while self.clock > self.committed_clock:
            self._await_commit()
            if not self._begin_commit():
                raise RuntimeError(
                    f"{purpose} needs a commit of the last step, but the script has changed large weights or buffers "
                    f"since then, and a run with resident rows has no copy of them: change them afterwards, {REMEDY}"
                )

    def commit_if_possible(self) -> None:
        if owner() is self._trainer and not self.has_open_step:
            with contextlib.suppress(RuntimeError, EvershardError):
                self.commit("a commit")

    def commit_within(self, seconds: float) -> None:
        deadline, wanted = monotonic() + seconds, self.clock
        while self.committed_clock < wanted and not self._is_closed and monotonic() < deadline:
            if not (self._queue.is_idle or self._queue.is_in_flight):
                return
            if self._queue.is_idle and not self._try_to_begin() and self._queue.is_idle:
                return
            sleep(_POLL_SECONDS)

    def release(self, purpose: str) -> None:
        """That of another thread waits like another client's."""
        self.commit(purpose)
        if owner() is self._trainer and self.rows is not None:
            self._let_go()
            # A restart repeats the write unless a commit follows it.
            self.spans.hurry()

    def close(self) -> None:
        super().close()
        self._boundary = self._last_state = None

    def _gather(self, own: Arrival, tick: Tick) -> Sequence[Arrival]:
        """Those of all ranks at this tick."""
        return [own]

    def _let_go(self) -> None:
        """For the training thread, when everything is committed."""
        self._open_rows().let_go()

    def _yield_if_wanted(self) -> None:
        """Ends the hold if another client waits and all is committed. A single worker's rows do that themselves."""

    def _complete(self, is_joint: bool) -> None:
        if self.unseen is not None and self.cut_clock < self.clock:
            self.unseen.complete(is_joint)

    def _await_commit(self) -> None:
        if not self._queue.is_idle:
            with Span(WAIT_FOR_COMMIT):
                self._queue.drain()

    def _begin_next_commit(self) -> None:
        self._await_commit()
        self._begin_commit()

    def _begin_commit(self) -> bool:
        """For the training thread. It does nothing while a commit is in flight. False if the last boundary is lost."""
        with self._lock:
            if self.cut_clock == self.clock or not self._queue.is_idle:
                return True
            return self._boundary is not None and self._cut(self._boundary)

    def _try_to_begin(self) -> bool:
        """For any thread, while the script may be anywhere."""
        if not self._lock.acquire(timeout=_WATCH_SECONDS):
            return False
        try:
            boundary = self._boundary
            if boundary is None or self.has_open_step or not self._queue.is_idle:
                return False
            if self.unseen is not None and not self.unseen.are_unchanged():
                return False
            # The training thread meets the cause at its own commit.
            with contextlib.suppress(EvershardError, OSError, RuntimeError):
                self._cut(boundary)
            return self.cut_clock == boundary.clock
        finally:
            self._lock.release()

    def _cut(self, boundary: Boundary) -> bool:
        """With the lock, while no commit is in flight. False if the boundary's state is not intact."""
        began = monotonic()
        steps = boundary.clock - self.committed_clock
        if not boundary.state.copy():
            return False
        copy_seconds = monotonic() - began
        span = None if self.rows is None else (self.accelerator or self.rows).cut()
        if self.rows is not None and (span is None or span.steps != steps):
            raise RuntimeError("a tick or a commit of the run was interrupted: start it again")
        self._queue.commit(lambda handle: self._send(handle, boundary, span, copy_seconds), boundary.arrivals[0].cursor)
        self._boundary, self.cut_clock = None, boundary.clock
        self.spans.note_cut(steps)
        return True

    def _send(self, handle: WorkerHandle, boundary: Boundary, span: Cut | None, copy_seconds: float) -> None:
        """Runs on the queue's thread."""
        began = monotonic()
        own, *peers = boundary.arrivals
        boundary.state.store(self._stopped)
        self.spans.note_store(copy_seconds + monotonic() - began)
        if span is None:
            handle.tick(own.cursor, own.progress)
        else:
            if (accelerator := self.accelerator) is not None:
                accelerator.settle()
            handle.commit(span, own.cursor, own.progress, peers)
        self.committed_clock = boundary.clock
        boundary.state.confirm()

    def _commit_for_other_thread(self, purpose: str) -> None:
        deadline, wanted = monotonic() + self._timeout, self.clock
        while self.committed_clock < wanted and not self._is_closed:
            if not (self._queue.is_idle or self._queue.is_in_flight):
                raise RuntimeError(f"{purpose} would miss steps of a run whose commit has failed: start that run again")
            if monotonic() > deadline:
                raise DeadlineExceeded(
                    f"{purpose} has waited {self._timeout:g} s for the commit of a run with resident rows, whose own "
                    "thread has not ended its batch: make the call on that thread, or pass resident=False"
                )
            if self.cut_clock < wanted and not self._try_to_begin():
                self.spans.hurry()
            sleep(_POLL_SECONDS)

    def _watch(self) -> None:
        while not self._stopped.is_set():
            self._resize()
            self._commit_if_needed(_WATCH_SECONDS)
            self._stopped.wait(10 * _POLL_SECONDS)

    def _commit_if_needed(self, seconds: float) -> None:
        """Commits while the script stays in one batch, because another client waits or the span is long over."""
        if self._is_wanted(seconds) or self.spans.is_overdue():
            self._try_to_begin()

    def _is_wanted(self, seconds: float) -> bool:
        # The training thread may be replacing the rows.
        with contextlib.suppress(EvershardError):
            return self._open_rows().wait_until_wanted(seconds)
        return False
