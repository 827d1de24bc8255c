"""The steps of a worker that trains on resident rows. Its ticks are local, and a commit stores a span of them.

Each tick leaves a `Boundary`: the cursor and the local state of that moment. A commit cuts the changed rows at the last
boundary and copies its state. The worker's queue then stores that state on the cluster, and only after that the rows
and the clock. So the servers always have the whole run at one step. Invariants:

* at most one commit is in flight, and none follows a failed one;
* a boundary can be committed until the next step trains the rows, and only while its state is intact;
* a call that needs a commit gets it or raises, so it never reads older rows than a stepwise run's call would.
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Callable, Sequence
from time import monotonic, sleep
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
from numpy.typing import NDArray

from evershard._step.hooks import BoundaryState, Progress, Tick
from evershard._step.queue import StepQueue
from evershard._step.spans import Spans
from evershard._step.threads import Thread, owner
from evershard.errors import AlreadyClosed, DeadlineExceeded, EvershardError
from evershard.timing import WAIT_FOR_COMMIT, Span

if TYPE_CHECKING:
    from evershard._evershard import ResidentRows, TableHandle, WorkerHandle

    Ids = NDArray[np.uint64]
    Floats = NDArray[np.float32]

#: How often the background thread checks for an overdue commit, and how often another thread checks for its commit.
_WATCH_SECONDS, _POLL_SECONDS = 0.25, 0.005
_REMEDY = "or use a function of run.after_step(), or pass resident=False"


class Boundary(NamedTuple):
    clock: int
    cursor: bytes
    state: BoundaryState
    #: The last entry of each partition since the previous cut.
    progress: dict[int, Progress]


class Resident:
    """Those of one worker. The rows become resident with the first step, so a tick before that is an ordinary one.

    Args:
        trained: returns the tables that the run trains.
        capacity: of the cache, in bytes.
        timeout: how long another thread waits for a commit, in seconds.
    """

    def __init__(
        self, queue: StepQueue, trained: Callable[[], list[TableHandle]], capacity: int, spans: Spans, timeout: float
    ):
        self._queue, self._trained, self._capacity, self._timeout = queue, trained, capacity, timeout
        self.spans = spans
        self.rows: ResidentRows | None = None
        #: The resident tables by name.
        self.tables: dict[str, TableHandle] = {}
        #: The clocks of the last boundary, of the last commit that has begun, and of the last one that has succeeded.
        self.clock = self.cut_clock = self.committed_clock = queue.handle.clock
        self.cursor: bytes = queue.handle.cursor
        self.has_open_step = False
        #: The last one, until its commit begins.
        self._boundary: Boundary | None = None
        self._rates: list[tuple[TableHandle, float]] = []
        self._trainer = owner()
        #: Held while a thread trains, ticks or cuts. No thread waits for the servers' commit with it.
        self._lock = threading.Lock()
        self._is_closed = False
        self._pid = os.getpid()
        self._stopped = threading.Event()
        self._watcher = Thread("evershard-commits", self._watch, self._stopped.set)

    @property
    def is_ahead(self) -> bool:
        """Whether the servers lack a step or a tick."""
        return self.has_open_step or self.clock > self.committed_clock

    def is_out_of_reach(self, table: str) -> bool:
        """Whether this is a forked child, and the servers lacked steps of the table at the fork."""
        return self.is_ahead and self._pid != os.getpid() and table in self.tables

    def lookup(self, items: list[tuple[TableHandle, Ids]]) -> list[Floats]:
        return self._open_rows().lookup(items)

    def pull(
        self, table: TableHandle, ids: Ids, out: Floats | None, with_exists: bool, zeroes_missing: bool
    ) -> tuple[Floats, NDArray[np.bool_]]:
        """As ``Connection.pull``. The flags are empty unless it is `with_exists`."""
        (rows,) = self.lookup([(table, ids)])
        exists = self._open_rows().exists(table, ids).view(np.bool_) if with_exists else np.empty(0, np.bool_)
        if zeroes_missing:
            rows.reshape(-1, table.dim)[~exists] = 0
        if out is not None:
            out[:] = rows
        return rows, exists

    def prefetch(self, items: list[tuple[TableHandle, Ids]]) -> None:
        if (rows := self.rows) is not None:
            rows.prefetch(items)

    def set_rates(self, rates: list[tuple[TableHandle, float]]) -> None:
        self._rates = rates
        if self.rows is not None:
            self._send_rates(self.rows)

    def train(self, items: list[tuple[TableHandle, Ids, Floats]]) -> None:
        """Applies the gradients of the open step, all or none."""
        self._queue.raise_failure()
        self._trainer = owner()
        if not all(self.holds(table) for table, _, _ in items):
            self._include([table for table, _, _ in items])
        with self._lock:
            was_open, self.has_open_step = self.has_open_step, True
            try:
                self._open_rows().train(items)
            except EvershardError:
                self.has_open_step = was_open
                raise

    def begin_step(self) -> None:
        """The layers are about to get a step, which may have no gradient for any table."""
        with self._lock:
            self.has_open_step = True

    def tick(self, cursor: bytes, tick: Tick) -> None:
        """Ends the step, and commits if that is due."""
        assert tick.state is not None
        self._queue.raise_failure()
        if self._is_closed:
            raise AlreadyClosed("the worker has left its job: start the run again")
        self._trainer = owner()
        with self._lock:
            progress = {} if self._boundary is None else self._boundary.progress
            progress.update({one[0]: one for one in tick.progress})
            self._boundary = None
            if self.rows is not None:
                self.rows.tick()
            self._boundary = Boundary(self.clock + 1, cursor, tick.state, progress)
            self.clock, self.cursor, self.has_open_step = self.clock + 1, cursor, False
        need = "now" if self.rows is None or self.spans.is_first else self.rows.due()
        if need == "now" or tick.must_commit:
            with tick.waiting():
                self.commit("a commit")
        elif self.spans.is_scheduled(self.clock):
            self._await_commit()
            self._begin_commit()
        elif need == "soon" or self.spans.is_due(self.clock - self.cut_clock):
            self._begin_commit()

    def holds(self, table: TableHandle) -> bool:
        own = self.tables.get(table.name)
        return own is not None and own.number == table.number

    def commit(self, purpose: str) -> None:
        """Returns when the servers have all steps so far. `purpose` names the call that needs that, for an error."""
        if self._is_closed:
            return
        if owner() is not self._trainer:
            return self._commit_for_other_thread(purpose)
        if self.has_open_step:
            raise RuntimeError(
                f"{purpose} needs a commit, which a run with resident rows cannot make between optimizer.step() and "
                f"the end of that batch: do that at the top of the loop's body, {_REMEDY}"
            )
        # The background thread may begin a commit at any time.
        while self.clock > self.committed_clock:
            self._await_commit()
            boundary = self._boundary
            if self.clock > self.cut_clock and (boundary is None or not boundary.state.is_intact()):
                if self._is_cut():
                    continue
                raise RuntimeError(
                    f"{purpose} needs a commit of the last step, but the script has changed large weights or buffers "
                    f"since then, and a run with resident rows has no copy of them: change them afterwards, {_REMEDY}"
                )
            self._begin_commit()

    def commit_if_possible(self) -> None:
        """For a call that probably does not read the tables. Errors are left to the next step."""
        if owner() is self._trainer and not self.has_open_step:
            with contextlib.suppress(RuntimeError, EvershardError):
                self.commit("a commit")

    def commit_if_copied(self, seconds: float) -> None:
        """Tries for this long to commit the last boundary, while the script may be anywhere. It raises no error."""
        deadline, wanted = monotonic() + seconds, self.clock
        while self.committed_clock < wanted and not self._is_closed and monotonic() < deadline:
            if not (self._queue.is_idle or self._queue.is_in_flight):
                return
            if self._queue.is_idle and not self._begin_copied() and self._queue.is_idle:
                return
            sleep(_POLL_SECONDS)

    def release(self, purpose: str) -> None:
        """Surrounds a write of this process to a resident table. That of another thread waits like another client's."""
        self.commit(purpose)
        if owner() is self._trainer and self.rows is not None:
            self.rows.let_go()
            # A restart repeats the write unless a commit follows it.
            self.spans.hurry()

    def close(self) -> None:
        """Drops the rows, and with them the steps that are not committed."""
        self._is_closed = True
        self._stopped.set()
        # It refers to the run's optimizer.
        self._trained = list
        rows, self.rows, self.tables, self._boundary = self.rows, None, {}, None
        if rows is not None:
            rows.close()
        self._watcher.finish()

    def _open_rows(self) -> ResidentRows:
        if (rows := self.rows) is None:
            raise AlreadyClosed("the run has ended, and has dropped its resident rows: train inside its with block")
        return rows

    def _include(self, pushed: Sequence[TableHandle]) -> None:
        """Makes these tables resident, with all that the run trains."""
        if self._is_closed:
            raise AlreadyClosed("the worker has left its job: start the run again")
        self.commit("the first step of a table")
        tables = {table.name: table for table in (*pushed, *self._trained())}
        with self._lock:
            rows, self.rows, self.tables = self.rows, None, {}
            if rows is not None:
                rows.close()
            self.rows = self._queue.handle.resident_rows(list(tables.values()), self._capacity)
            self.tables = tables
            self._send_rates(self.rows)
        if self._watcher.ident is None:
            self._watcher.start()

    def _send_rates(self, rows: ResidentRows) -> None:
        rows.set_rates([(table, rate) for table, rate in self._rates if self.holds(table)])

    def _is_cut(self) -> bool:
        """Waits for a thread that is beginning a commit."""
        with self._lock:
            return self.cut_clock == self.clock

    def _await_commit(self) -> None:
        if not self._queue.is_idle:
            with Span(WAIT_FOR_COMMIT):
                self._queue.drain()

    def _begin_commit(self) -> None:
        """For the training thread, whose boundary is intact. It does nothing while a commit is in flight."""
        with self._lock:
            if self._boundary is not None and self._queue.is_idle:
                self._cut(self._boundary)

    def _begin_copied(self) -> bool:
        """For any thread. The script may be changing its tensors, so only a boundary that has copied all will do."""
        if not self._lock.acquire(timeout=_WATCH_SECONDS):
            return False
        try:
            boundary = self._boundary
            if boundary is None or self.has_open_step or not (boundary.state.is_copied and self._queue.is_idle):
                return False
            # The training thread meets the cause at its own commit.
            with contextlib.suppress(EvershardError, OSError, RuntimeError):
                self._cut(boundary)
            return self.cut_clock == boundary.clock
        finally:
            self._lock.release()

    def _cut(self, boundary: Boundary) -> None:
        """With the lock, while no commit is in flight."""
        began = monotonic()
        clock, cursor, state, progress = boundary
        steps = clock - self.committed_clock
        state.copy()
        copy_seconds = monotonic() - began
        span = None if self.rows is None else self.rows.cut()
        if self.rows is not None and (span is None or span.steps != steps):
            raise RuntimeError("a tick or a commit of the run was interrupted: start it again")

        def send(handle: WorkerHandle) -> None:
            began = monotonic()
            state.store()
            self.spans.note_store(copy_seconds + monotonic() - began)
            if span is None:
                handle.tick(cursor, [*progress.values()])
            else:
                handle.commit(span, cursor, [*progress.values()])
            self.committed_clock = clock
            state.confirm()

        self._queue.commit(send, cursor)
        self._boundary, self.cut_clock = None, clock
        self.spans.note_cut(steps)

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
            if self.cut_clock < wanted and not self._begin_copied():
                self.spans.hurry()
            sleep(_POLL_SECONDS)

    def _watch(self) -> None:
        """Commits while the script stays in one batch, because another client waits or the span is long over."""
        while not self._stopped.is_set():
            is_wanted = False
            # The training thread may be replacing the rows.
            with contextlib.suppress(EvershardError):
                is_wanted = self._open_rows().wait_until_wanted(_WATCH_SECONDS)
            if is_wanted or self.spans.is_overdue():
                self._begin_copied()
            self._stopped.wait(10 * _POLL_SECONDS)
