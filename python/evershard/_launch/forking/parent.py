"""The process that stays at `restart_here`: it reports on its child, follows the orders, and passes signals on."""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import time

from evershard._launch.forking import child, orders, signals
from evershard._launch.forking.head import Head
from evershard._launch.forking.orders import Action, Finding, Order, Report
from evershard._launch.forking.progress import Progress
from evershard._launch.forking.review import Review
from evershard._launch.forking.script import Carried
from evershard._run.ranks import meeting, processes, start_watch
from evershard._run.ranks.links import DEFAULT_SECONDS, Links, Loss
from evershard.errors import Unavailable

_CHECK_SECONDS = 0.1
#: Between SIGTERM and SIGKILL, as in torchrun. A child that outlasts SIGKILL as long is left to the launcher.
_TERM_SECONDS = 30.0
#: How long rank 0 waits for the others to take its last order.
_LINGER_SECONDS = 1.0
#: A child that waits this long for a thread gets a hint.
_BLOCKED_SECONDS = 45.0
#: A meeting fails when the store's host is replaced meanwhile.
_MEETINGS_MAX = 5


class Parent:
    """`rank` and `size` are those among the parents that restart together."""

    def __init__(self, name: str, rank: int, size: int, carried: Carried, head: Head, progress: Progress):
        self._name = name
        self._head = head
        self._progress = progress
        self._review = Review(head, progress, name)
        self._links = Links(rank, 1, DEFAULT_SECONDS)
        self._size = size
        self._store: object = None
        self._signals: signals.Signals
        self._order = Order()
        self._report = Report(restarts=carried.restarts, is_restart=carried.is_restart)
        self._child: child.Child | None = None
        #: By the clock of the links: since when the child is stopped or failing, and when it gets each signal.
        self._stuck_since: float | None = None
        self._due: dict[int, float] = {}
        #: Why this parent has killed its child, unless that was an order.
        self._cause = ""
        self._is_answered = False
        self._may_lack_threads = bool(head.threads.pools) or head.threads.has_unnamed

    def run(self) -> int | Carried | None:
        """Returns None in each child. In the end it returns the status of the last one, or what a rerun needs."""
        if not self._report.restarts and not int(os.environ.get("LOCAL_RANK", self._links.rank)):
            for limit in self._head.name_limits():
                self._say(limit)
        while True:
            self._meet()
            self._signals = signals.Signals()
            try:
                loss = self._follow_orders()
            except _Forked:
                return None
            if loss is not None:
                self._leave_attempt(loss)
            self._signals.restore()
            self._links.close()
            self._pass_signals_on()
            if self._order.action == Action.RERUN and not self._report.is_final:
                if explanation := self._review.explain_rerun():
                    self._say(explanation)
                return Carried(self._order.restarts, self._order.is_restart, self._progress.fruitless)
            if loss is None or self._report.is_final:
                return self._report.status

    def _meet(self) -> None:
        self._order = Order()
        self._report = Report(restarts=self._report.restarts, is_restart=self._report.is_restart)
        self._report = self._report._replace(findings=Finding.PENDING)
        if self._size == 1:
            return
        for remaining in reversed(range(_MEETINGS_MAX)):
            watch = start_watch.begin(self._links.rank, self._size, self._links.seconds, self._report.restarts > 0)
            try:
                store = meeting.open_store(watch)
                meeting.meet(store, watch)
                # Without a launcher, rank 0 serves this store, and the others may still be reading it.
                self._store = store
                break
            except RuntimeError:
                watch.end()
                if not remaining:
                    raise
        self._links = start_watch.take_links()
        if self._links.rank and not self._links.is_complete:
            raise Unavailable("restart_here() cannot reach rank 0: allow all TCP ports between the hosts")

    def _follow_orders(self) -> Loss | None:
        """Returns when this rank has ended for good, or with the loss of another parent."""
        met_at = self._links.clock
        told = None
        while True:
            self._watch_child()
            self._take_order()
            self._obey()
            if self._report != told:
                told = self._report
                if self._links.rank:
                    self._links.say(report=told)
                continue
            if self._order.is_last:
                if self._child is None:
                    self._linger()
                    return None
            elif loss := self._links.find_loss():
                return loss
            elif not self._links.is_complete and self._links.clock - met_at > self._links.seconds:
                return Loss("a rank has not connected", (0, ""))
            self._wait()

    def _wait(self) -> None:
        is_open = self._child is not None and not self._child.channel.has_ended
        channels = [self._child.channel.socket.fileno()] if self._child is not None and is_open else []
        self._links.wait(_CHECK_SECONDS, self._signals.fileno(), *channels)
        self._signals.clear()

    def _take_order(self) -> None:
        links = self._links
        if links.rank:
            heard = Order(*links.by_rank[0].heard.get("order", ()))
            self._order = heard._replace(action=Action(heard.action))
            return
        heard_reports = [link.heard.get("report") for link in links.by_rank.values()]
        # A rank that has not reported yet is in no attempt.
        others = [Report(*one) if one else Report(attempt=-1) for one in heard_reports]
        others += [Report(attempt=-1)] * (self._size - 1 - len(others))
        while (order := orders.decide(self._order, [self._report, *others], self._may_restart)) != self._order:
            self._order = order
            self._store = None
            links.say(order=order)

    def _may_restart(self) -> bool:
        if self._progress.may_restart():
            return True
        self._say(f"gives up after {orders.FRUITLESS_MAX} attempts without a commit: see the errors above")
        return False

    def _obey(self) -> None:
        order = self._order
        if self._child is not None and self._report.is_failing:
            if order.action != Action.RUN:
                self._answer_child(order.is_last)
        elif self._child is not None:
            if order.action == Action.STOP:
                self._end_child(signal.SIGKILL)
            elif order.action == Action.ABORT:
                self._end_child(signal.SIGTERM, self._links.seconds)
        elif order.attempt > self._report.attempt:
            if order.action != Action.RUN or self._report.is_signalled:
                status = self._report.status if self._report.is_signalled else 1
                self._report = self._report._replace(attempt=order.attempt, status=status, findings=Finding.PENDING)
            elif order.port or not self._links.rank:
                self._fork()
        elif order.action == Action.STOP and self._report.findings == Finding.PENDING and not self._report.is_final:
            self._report = self._report._replace(findings=self._review.find())

    def _answer_child(self, is_last: bool) -> None:
        """The last child runs the head's exit handlers, for as long as they take."""
        assert self._child is not None
        if not self._is_answered:
            self._is_answered = True
            self._child.answer(is_last)

    def _fork(self) -> None:
        def leave_parent() -> None:
            self._signals.restore()
            self._links.drop_copies()

        order = self._order
        self._store = None
        for message in self._review.keep_head():
            self._say(message)
        serves_store = self._size > 1 and not self._links.rank
        self._child = child.start(self._head, order, self._review.joined, serves_store, leave_parent)
        if self._child is None:
            raise _Forked
        self._report = Report(
            order.attempt, None, restarts=order.restarts + 1, is_restart=order.is_restart, findings=Finding.PENDING
        )
        self._is_answered = False
        self._stuck_since = None
        self._due = {}
        self._cause = ""

    def _end_child(self, number: int, delay: float = 0.0) -> None:
        """Schedules the signal, and SIGKILL after it."""
        when = self._links.clock + delay
        self._due.setdefault(number, when)
        kill_at = when + _TERM_SECONDS * (number != signal.SIGKILL)
        self._due[signal.SIGKILL] = min(self._due.get(signal.SIGKILL, kill_at), kill_at)
        self._send_due()

    def _send_due(self) -> None:
        assert self._child is not None
        now = self._links.clock
        if self._report.is_signalled:
            # It may be uploading its state, for as long as the launcher allows.
            return
        if now >= self._due.get(signal.SIGKILL, float("inf")):
            self._child.send_to_all(signal.SIGKILL)
        elif now >= self._due.get(signal.SIGTERM, float("inf")):
            self._child.send(signal.SIGTERM)
            self._due[signal.SIGTERM] = float("inf")

    def _watch_child(self) -> None:
        self._pass_signals_on()
        if self._child is None:
            return
        status = self._child.poll()
        heard = self._child.channel.heard
        self._links.seconds = heard.get("lease", self._links.seconds)
        for feed in self._head.shared.feeds:
            if feed.descriptor in heard.get("closed_feeds", ()):
                feed.close()
        is_restart = self._report.is_restart or "worker" in heard
        self._report = self._report._replace(status=status, port=heard.get("port", 0), is_restart=is_restart)
        self._report = self._report._replace(is_failing="is_failing" in heard)
        now = self._links.clock
        if status is not None:
            self._child = None
            self._review.note_child(heard.get("worker"), heard.get("has_restored", False))
            self._explain(status, heard.get("worker"), heard.get("error"))
        elif now > self._due.get(signal.SIGKILL, float("inf")) + _TERM_SECONDS and not self._report.is_signalled:
            self._say("exits, because its process has outlasted SIGKILL: check the host's devices and file systems")
            os._exit(1)
        elif "error" in heard or processes.is_stopped(self._child.pid):
            self._stuck_since = now if self._stuck_since is None else self._stuck_since
            if now - self._stuck_since > self._links.seconds:
                self._cause = heard.get("error") or f"the process was stopped for {self._links.seconds:g} s"
                self._end_child(signal.SIGKILL)
        else:
            self._stuck_since = None
        if self._child is not None:
            self._send_due()
            self._mention_threads()

    def _mention_threads(self) -> None:
        assert self._child is not None
        if self._may_lack_threads and self._child.seconds_blocked(self._links.clock) > _BLOCKED_SECONDS:
            self._may_lack_threads = False
            self._say(
                f"has waited {_BLOCKED_SECONDS:g} s for a thread. Its head has started native threads, which a fork "
                "lacks: if it hangs in such a library, use that only on one side of restart_here()"
            )

    def _explain(self, status: int, worker: tuple[str, int, int] | None, error: str | None) -> None:
        is_ordered = bool(self._due) and not self._cause
        is_late = self._order.is_last and not self._report.is_failing
        if not self._report.is_fault or self._report.is_signalled or is_late or is_ordered:
            return
        ending = f"was killed by {signal.Signals(-status).name}" if status < 0 else f"has exited with status {status}"
        cause = self._cause or error or f"the process {ending}"
        self._say(f"has failed: {cause}")
        if worker is not None:
            self._progress.report_end(*worker, f"{cause}, under restart_here()")

    def _pass_signals_on(self) -> None:
        pending = self._signals.pending
        if signal.SIGTSTP in pending:
            pending.discard(signal.SIGTSTP)
            self._suspend()
        for number in sorted(pending - {signal.SIGTSTP}):
            if number in signals.ENDING:
                status = -number if self._child is None and self._report.status else self._report.status
                self._report = self._report._replace(is_signalled=True, status=status)
            if self._child is not None:
                pending.discard(number)
                self._child.send(number)

    def _suspend(self) -> None:
        """For Ctrl-Z."""
        if self._child is not None:
            self._child.send_to_all(signal.SIGSTOP)
        os.kill(os.getpid(), signal.SIGSTOP)
        if self._child is not None:
            self._child.send_to_all(signal.SIGCONT)

    def _leave_attempt(self, loss: Loss) -> None:
        """The child gets SIGTERM and uploads its state, because the replacement may be long in coming."""
        self._links.say(loss=loss)
        self._links.close()
        self._store = None
        if not self._report.is_final:
            self._say(f"waits for all ranks to start again, because {loss.reason}")
        processes.kill_stopped([loss.process])
        if self._child is not None:
            self._end_child(signal.SIGTERM)
        was_final = self._report.is_final
        while self._child is not None:
            if self._report.is_failing:
                self._answer_child(self._report.is_final)
            self._wait()
            self._watch_child()
        if not (was_final or self._report.is_signalled):
            self._report = self._report._replace(status=1)

    def _linger(self) -> None:
        deadline = time.monotonic() + _LINGER_SECONDS * (not self._links.rank)
        while time.monotonic() < deadline and not all(link.has_ended for link in self._links.by_rank.values()):
            self._wait()

    def _say(self, text: str) -> None:
        who = f"rank {os.environ.get('RANK', 0)} of run {self._name!r} on host {socket.gethostname()}"
        with contextlib.suppress(OSError):
            os.write(2, f"{who} {text}\n".encode(errors="replace"))


class _Forked(Exception):
    """Takes a new child out of its parent's loops."""
