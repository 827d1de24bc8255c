"""The first of several ranks. It commits for all of them, and never ends a hold under which a follower uses rows."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from evershard._step.holder import Arrival, Boundary, Holder
from evershard._step.hooks import Tick
from evershard._step.notices import POLL_SECONDS, SILENCE_SECONDS, Peers
from evershard._step.queue import StepQueue
from evershard._step.resident import Capacity
from evershard._step.spans import Spans
from evershard._step.threads import owner
from evershard._step.together import Rank
from evershard.errors import DeadlineExceeded, EvershardError

if TYPE_CHECKING:
    from evershard._evershard import Span as Cut
    from evershard._evershard import TableHandle, WorkerHandle


class FirstRank(Rank, Holder):
    """It alone decides when to commit, as a single worker does."""

    def __init__(
        self,
        queue: StepQueue,
        trained: Callable[[], list[TableHandle]],
        capacity: Capacity,
        timeout: float,
        spans: Spans,
        peers: Peers,
    ):
        super().__init__(queue, trained, capacity, timeout, spans)
        self._peers = peers
        self._notices = peers.notices
        #: How long `close` waits for the followers. After an orderly end, they need the last notice.
        self._closing_seconds = timeout

    @property
    def rates(self) -> dict[str, float]:
        """Those that the steps carry, by table."""
        return {table.name: rate for table, rate in self._rates}

    def lead(self) -> list[int]:
        """Opens the step. Returns what the followers need for it, or nothing before the rows are resident."""
        self._queue.raise_failure()
        self._trainer = owner()
        while True:
            with self._lock:
                rows = self.rows
                if rows is None or not 0 < rows.hold <= self._notices.last.revoked:
                    lead = [] if rows is None else rows.lead()
                    self.has_open_step = True
                    return lead
            # A follower has not answered in time, but others have stopped using their rows.
            self.release("a step")

    def grant(self) -> bytes:
        return self._open_rows().grant()

    def commit_within(self, seconds: float) -> None:
        """The servers take a commit only while all ranks have their leases, so the followers wait for this."""
        self._closing_seconds = SILENCE_SECONDS
        with contextlib.suppress(RuntimeError):
            if self.clock > self.committed_clock and not self._notices.last.is_over:
                self._notices.announce()
                if self._notices.await_answers(SILENCE_SECONDS, needs_all=True):
                    self._closing_seconds = 0.0
                else:
                    super().commit_within(seconds)
            self._end()

    def close(self) -> None:
        """The store may end with this process, so the followers must have read the last notice."""
        if self._is_closed:
            return
        self._stopped.set()
        try:
            with contextlib.suppress(RuntimeError):
                self._end()
                self._notices.await_answers(self._closing_seconds)
        finally:
            super().close()
            self._notices.close()

    def _end(self) -> None:
        self._notices.announce(committed=self.committed_clock, is_over=1)

    def _gather(self, own: Arrival, tick: Tick) -> Sequence[Arrival]:
        # The followers learn of each cut at the next tick at the latest.
        self.begin_step()
        reports = self._report(own, tick.must_commit)
        tick.must_commit = any(one.must_commit for one in reports)
        return [one.arrival for one in reports]

    def _send(self, handle: WorkerHandle, boundary: Boundary, span: Cut | None, copy_seconds: float) -> None:
        try:
            self._notices.announce(cut=boundary.clock)
            super()._send(handle, boundary, span, copy_seconds)
        except BaseException:
            with contextlib.suppress(RuntimeError):
                self._end()
            raise
        # The rows may have been closed meanwhile.
        with contextlib.suppress(RuntimeError):
            self._notices.announce(committed=boundary.clock)

    def _prepare_new_rows(self) -> None:
        super()._prepare_new_rows()
        if self.rows is not None:
            self._let_go()

    def _let_go(self) -> None:
        with self._lock:
            if silent := self._revoke(self._timeout):
                raise DeadlineExceeded(
                    f"a write to a table has waited {self._timeout:g} s for the ranks {silent} to drop their resident "
                    "rows: check whether they hang, and restart all ranks"
                )

    def _yield_if_wanted(self) -> None:
        if self._is_wanted(0.0):
            with self._lock:
                if not self.is_ahead:
                    self._revoke(SILENCE_SECONDS)

    def _revoke(self, seconds: float) -> list[int]:
        """With the lock, when everything is committed. Ends the hold, or returns the ranks that have not answered."""
        rows = self._open_rows()
        # The followers have no rows under a hold that only this rank's lookups have used.
        if 0 < (hold := rows.hold) <= self.granted:
            self._notices.announce(committed=self.committed_clock, revoked=hold)
            if silent := self._notices.await_answers(seconds):
                return silent
        rows.let_go()
        return []

    def _watch(self) -> None:
        # The training thread meets the loss of the store in its next collective.
        with contextlib.suppress(RuntimeError):
            while not self._stopped.wait(POLL_SECONDS):
                self._resize()
                self._commit_if_needed(0.0)
                with contextlib.suppress(EvershardError):
                    self._yield_if_wanted()
                if self.committed_clock < (wanted := self._notices.requested()):
                    self._serve(wanted)

    def _serve(self, wanted: int) -> None:
        """A follower waits for the commit of this clock. Each notice shows it that this rank is alive."""
        can_begin = self.cut_clock < wanted <= self.clock and self._queue.is_idle
        if can_begin and not self._try_to_begin() and self.cut_clock < wanted:
            self.spans.hurry()
            self._notices.announce(delayed=wanted)
        else:
            self._notices.announce()
