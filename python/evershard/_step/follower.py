"""A rank other than the first. It trains the same rows, and the first rank commits for it."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Sequence
from time import monotonic
from typing import TYPE_CHECKING

from evershard._step.holder import Arrival
from evershard._step.hooks import BoundaryState, Tick
from evershard._step.notices import POLL_SECONDS, SILENCE_SECONDS, Notice, Peers, polling
from evershard._step.queue import StepQueue
from evershard._step.resident import REMEDY, Capacity
from evershard._step.threads import Thread, owner
from evershard._step.together import Rank
from evershard.errors import DeadlineExceeded, EvershardError
from evershard.timing import WAIT_FOR_COMMIT, Span

if TYPE_CHECKING:
    from evershard._evershard import TableHandle

#: How long it waits for a commit that the first rank has begun or will begin. That is a collective's default timeout.
_JOINT_SECONDS = 1800.0


class Follower(Rank):
    """While its rows have no hold, everything is committed, and they pass lookups on to the servers."""

    def __init__(
        self,
        queue: StepQueue,
        trained: Callable[[], list[TableHandle]],
        capacity: Capacity,
        timeout: float,
        peers: Peers,
    ):
        super().__init__(queue, trained, capacity, timeout)
        self._peers = peers
        self._notices = peers.notices
        self._epoch: int = queue.handle.epoch
        self._first_clock = self.clock
        self._revoked = 0
        self._noting = threading.Lock()
        #: By clock: this rank's parts of the boundaries that the first rank is committing, or still may.
        self._states: dict[int, BoundaryState] = {}
        #: What has ended the background thread.
        self._error: Exception | None = None
        self._watcher.start()

    def follow(self, lead: Sequence[int], grant: bytes | None, rates: dict[str, float]) -> None:
        """Opens the step that the first rank leads, with its rates by table."""
        own = [(self.tables[name], rate) for name, rate in rates.items() if name in self.tables]
        if own != self._rates:
            self.set_rates(own)
        with self._lock:
            self.has_open_step = True
            # The first rank may have refused the gradient and ended its hold already. This rank then refuses it too.
            if self.rows is not None and lead[0] > self._revoked:
                self.rows.follow(lead, grant)

    def tick(self, cursor: bytes, tick: Tick) -> None:
        assert tick.state is not None
        self._require_open()
        self._trainer = owner()
        clock = self.clock + 1
        self._states = {**self._states, clock: tick.state}
        if self.rows is not None:
            self.rows.tick()
        reports = self._report(Arrival(self._epoch, cursor, [*tick.progress]), tick.must_commit)
        self.clock, self.cursor, self.has_open_step = clock, cursor, False
        self._note(reports[0].cut_clock, reports[0].committed_clock)
        self._states = {at: one for at, one in self._states.items() if at in (clock, reports[0].cut_clock)}
        if self.rows is None:
            with tick.waiting():
                self._queue.handle.tick(cursor, tick.progress)
            self._note(clock, clock)
        # A crash loop makes progress only if this rank still has its lease for the first commit.
        elif clock == self._first_clock + 1 or any(one.must_commit for one in reports):
            with tick.waiting():
                self.commit("a commit", is_joint=True)

    def commit(self, purpose: str, is_joint: bool = False) -> None:
        if self._is_closed:
            return
        is_trainer = owner() is self._trainer
        if is_trainer:
            self._require_boundary(purpose)
            if self.unseen is not None:
                self.unseen.complete(is_joint)
        if (wanted := self.clock) > self.committed_clock:
            with Span(WAIT_FOR_COMMIT if is_trainer else None):
                self._await_commit(wanted, purpose, _JOINT_SECONDS if is_joint else self._timeout)
        if is_trainer and self._queue.handle.clock < wanted:
            self._queue.handle.advance(wanted, self.cursor)

    def commit_if_possible(self) -> None:
        if owner() is self._trainer and not self.has_open_step:
            self.commit_within(self._timeout)

    def commit_within(self, seconds: float) -> None:
        wanted = self.clock
        if self.committed_clock >= wanted or self._is_closed or self._error is not None:
            return
        serial, heard_at = 0, 0.0
        with contextlib.suppress(RuntimeError):
            for waited in polling(seconds):
                notice = self._ask(wanted)
                if notice.serial != serial:
                    serial, heard_at = notice.serial, waited
                is_refused = notice.is_over or notice.cut < wanted <= notice.delayed
                if notice.committed >= wanted or is_refused or waited > heard_at + SILENCE_SECONDS:
                    return

    def await_attempt(self, thread: Thread, seconds: float) -> None:
        """A read of the store blocks once the first rank's host has fallen silent, so the thread cannot notice that."""
        deadline = monotonic() + seconds
        silent = 0.0
        while thread.is_alive() and silent < SILENCE_SECONDS and monotonic() < deadline:
            reads = self._notices.reads
            thread.join(POLL_SECONDS)
            # A pause of this process counts as one poll.
            silent = silent + POLL_SECONDS if reads == self._notices.reads else 0.0

    def release(self, purpose: str) -> None:
        """The write then waits like another client's."""
        self.commit(purpose)

    def close(self) -> None:
        super().close()
        self._states = {}
        with contextlib.suppress(RuntimeError):
            self._notices.close()

    def _note(self, cut: int, committed: int) -> None:
        """The first rank may have committed a tick from which this one has not returned."""
        with self._noting:
            self.cut_clock = max(self.cut_clock, min(cut, self.clock))
            self.committed_clock = max(self.committed_clock, min(committed, self.clock))

    def _ask(self, wanted: int) -> Notice:
        """Asks for the commit of a clock, unless that is over."""
        if not (notice := self._notices.last).is_over:
            notice = self._notices.read()
        self._note(notice.cut, notice.committed)
        if notice.committed < wanted and not notice.is_over:
            self._notices.request(wanted)
        return notice

    def _await_commit(self, wanted: int, purpose: str, seconds: float) -> None:
        for waited in polling(_JOINT_SECONDS):
            notice = self._ask(wanted)
            if notice.committed >= wanted:
                return
            if notice.is_over or self._error is not None:
                raise RuntimeError(
                    f"the first rank has stopped or failed before it has committed clock {wanted}: see its error, and "
                    "restart all ranks"
                ) from self._error
            if waited > seconds and notice.cut <= notice.committed:
                break
        raise DeadlineExceeded(
            f"{purpose} has waited {seconds:g} s for a commit. The first rank cannot begin one after its step(), or "
            f"after it has changed large weights: make the call at the top of the loop's body on all ranks, {REMEDY}"
        )

    def _drop_rows(self, revoked: int) -> None:
        with self._lock:
            self._revoked = revoked
            if (rows := self.rows) is not None and rows.hold <= revoked:
                rows.let_go()

    def _watch(self) -> None:
        try:
            self._answer_notices()
        except (RuntimeError, EvershardError, OSError) as error:
            self._error = error

    def _answer_notices(self) -> None:
        answered = Notice()
        while not answered.is_over and not self._stopped.wait(POLL_SECONDS):
            self._resize()
            notice = self._notices.read()
            self._note(notice.cut, notice.committed)
            if notice == answered:
                continue
            # The first rank's hold ends with its rows. If it has left steps uncommitted, only this rank has them.
            is_dropped = notice.is_over and not self.is_ahead
            if (revoked := self.granted if is_dropped else notice.revoked) > self._revoked:
                self._drop_rows(revoked)
            self._notices.answer(notice.serial)
            is_new = notice.cut > max(answered.cut, notice.committed)
            if is_new and not notice.is_over and (state := self._states.get(notice.cut)) is not None:
                state.store(self._stopped)
            answered = notice
