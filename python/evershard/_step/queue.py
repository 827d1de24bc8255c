"""Pushes and ticks that end in the background, while the next step is computed.

A worker sends all of its pushes and ticks through its `StepQueue`. With ``steps_in_flight`` or under a stale pipeline,
a thread makes these calls in their order, and otherwise the caller does. With ``overlap=True`` it makes only the ticks,
and lookups pull the step's result meanwhile. Invariants:

* at most `limit` steps are in flight when `StepQueue.tick` returns;
* nothing follows a failed call: every later call raises its error, and the cursor is that of the last finished step;
* a tick that was interrupted, and is repeated before anything else, counts once.

The `Backlog` of a connection lists what a pipeline has not waited for: pushes outside a job, and workers' queues. Every
other use of the cluster waits for it first, so a program cannot tell those calls from synchronous ones. The program's
other threads and connections wait for an exact tick too, except to read a status.
"""

from __future__ import annotations

import contextlib
import functools
import math
import os
import threading
import weakref
from collections import deque
from collections.abc import Callable, Container, Sequence
from time import monotonic
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np

from evershard._step.hooks import Tick
from evershard._step.rates import Rates
from evershard._step.result import Announcer, StepResult
from evershard._step.threads import AtExit, Local, Owner, Thread, owner
from evershard.errors import AlreadyClosed, EvershardError
from evershard.timing import WAIT_FOR_COMMIT, Span, commit_wait

if TYPE_CHECKING:
    from evershard._evershard import EarlyStep, WorkerHandle

Call = Callable[["WorkerHandle"], None]
#: A commit would compete for cores with the next batch's lookups, so it waits up to this long for them.
HEAD_START_SECONDS = 0.03
#: Until their first rows arrive, it waits longer, in proportion to the step's pushes. That has a limit, because a shard
#: that cannot answer early needs the commit.
PULL_SECONDS_PER_BYTE, PULL_SECONDS_MAX = 5e-9, 1.0
#: How long an exact step may still take to commit when its program exits, and when it fails.
EXIT_SECONDS, FAILURE_SECONDS = 30.0, 1.0
#: The queues of this process whose last tick is exact, and waits for none of the program's threads.
_independent: set[weakref.ref[StepQueue]] = set()


class StepQueue:
    """The pushes and ticks of one worker. Its thread starts with the first call that needs it."""

    def __init__(self, handle: WorkerHandle, steps_in_flight: int):
        self.handle = handle
        self.limit = steps_in_flight or 1
        #: How many stale pipelines let the steps of this BSP worker end in the background.
        self.overlaps = 0
        #: For each pipeline with ``overlap=True``: whether it does the same, because rows can be known early.
        self.exact_overlaps: list[bool] = []
        #: Whether no lookup may miss the last tick, and what pulls its result while it is in flight.
        self.is_exact = False
        self.early_step: EarlyStep | None = None
        #: Whether `announce` has made `early_step` for the open step.
        self._is_announced = False
        #: While the last tick is held back: when its head start ends, and how much longer it waits for the first rows.
        self._held_until: float | None = None
        self._pull_seconds = 0.0
        #: When the thread wakes by itself, if it does.
        self._wakes_at = math.inf
        self._has_quick_steps = False
        self._ticked_at = -math.inf
        #: Of the open step, while a pipeline reads early.
        self._pushed_bytes = 0
        #: While they do, from their first tick on: the clock once all ticks are over.
        self.clock_ahead: int | None = None
        self.thread: Thread | None = None
        self._is_always_behind = steps_in_flight > 0
        #: Each with whether it is a tick.
        self._calls: deque[tuple[Call, bool]] = deque()
        self._added = self._done = self._ticks_in_flight = 0
        #: The cursor of the last tick, until `tick` has returned for it or another call has followed.
        self._unreported: bytes | None = None
        #: Pulls that the next tick must not overtake.
        self._holds: list[threading.Event] = []
        self._is_over = self._is_abandoned = self._has_ended = self._has_raised = False
        self._error: BaseException | None = None
        lock = threading.RLock()
        #: Only the queue's thread waits for the second one.
        self._changed, self._has_work = threading.Condition(lock), threading.Condition(lock)
        if steps_in_flight:
            self._start()

    @property
    def is_behind(self) -> bool:
        """Whether the next tick ends in the background."""
        return self.clock_ahead is not None or self._is_always_behind

    @property
    def is_committing(self) -> bool:
        """Whether an exact tick is in flight, or has failed without the program knowing."""
        # `_run` stores an error first, so this order needs no lock.
        is_in_flight = self._ticks_in_flight > 0 and not self._is_over
        has_failed = self._error is not None and not self._has_raised and not self._is_abandoned
        return self.is_exact and (is_in_flight or has_failed)

    @property
    def is_idle(self) -> bool:
        """Whether all calls have succeeded."""
        return self._done == self._added and self._error is None

    @property
    def is_in_flight(self) -> bool:
        """Whether a call is unfinished, and may still succeed."""
        return self._done < self._added and not self._is_over

    def overlap(self, begins: bool, reads_early: bool | None = None) -> None:
        """A pipeline begins or ends. The next use of the worker or its cluster waits for its last tick.

        `reads_early` is None for a stale one.
        """
        if self.thread is None:
            self._start()
        if reads_early is None:
            self.overlaps += 1 if begins else -1
        elif begins:
            self.exact_overlaps.append(reads_early)
        else:
            self.exact_overlaps.remove(reads_early)
        self.clock_ahead = None

    def push(self, group: list, and_wait: bool) -> None:
        """Adds gradients to the open step. Their arrays may be changed when this returns."""
        if (self._is_always_behind or self.overlaps) and not and_wait:
            own = _copied(group)
            self.run(lambda handle: handle.push_many(own, False))
        else:
            self.drain(goes_on=True)
            self.handle.push_many(group, and_wait)
            if any(self.exact_overlaps):
                self._pushed_bytes += sum(item[2].nbytes for item in group)

    def set_rates(self, rates: list[tuple[Any, float]]) -> None:
        """For the pushes from now on."""
        if self._is_always_behind or self.overlaps:
            self.run(lambda handle: handle.set_rates(rates))
        else:
            self.drain(goes_on=True)
            self.handle.set_rates(rates)

    def run(self, call: Call) -> None:
        """Has the thread make any other call, in its turn."""
        self._add(call)

    def commit(self, send: Call, cursor: bytes) -> None:
        """Has the thread commit a span of resident rows. It counts as an exact tick, which no lookup waits for."""
        if self.thread is None:
            self._start()
        self.is_exact = True
        self._add(send, cursor)
        self._unreported = None

    def prepare_tick(self, backlog: Backlog) -> None:
        """Waits for the calls that must be over before the hooks of the next tick run."""
        if self.clock_ahead is not None:
            if not self.is_idle:
                self.release_commit()
                # The copy of the local state replaces that of the clock before.
                self._wait(lambda: not self._ticks_in_flight)
            backlog.add_queue(self)
        elif not self._is_always_behind:
            self.drain(goes_on=True)

    def announce(self) -> EarlyStep | None:
        """Follows `prepare_tick`, if the step gets no more pushes even when its tick fails."""
        if not (self.is_behind and any(self.exact_overlaps)) or self.overlaps or self._unreported is not None:
            return None
        self.early_step, self._is_announced = self.handle.early_step(), True
        if self.early_step is not None:
            self.early_step.announce()
        return self.early_step

    def tick(self, cursor: bytes, tick: Tick) -> int | None:
        """Ends the step. Returns the new clock, or None if the tick may still be in flight."""
        pull_seconds, self._pushed_bytes = min(self._pushed_bytes * PULL_SECONDS_PER_BYTE, PULL_SECONDS_MAX), 0
        # A first tick may advance the clock by more than 1, so a pipeline waits for it.
        if not self.is_behind:
            for call in tick.before_sending:
                call()
            with tick.waiting(), Span(WAIT_FOR_COMMIT) if self.exact_overlaps else contextlib.nullcontext():
                self.handle.tick(cursor, tick.progress)
            clock = self.handle.clock
            self.clock_ahead = clock if self.overlaps or any(self.exact_overlaps) else None
            return clock
        progress, calls = tick.progress, tick.before_sending
        early = announced = self.early_step if self._is_announced else None
        self.early_step, self._is_announced = announced, False
        self.is_exact = any(self.exact_overlaps) and not self.overlaps
        if self.is_exact:
            _independent.add(weakref.ref(self, _independent.discard))
        else:
            _independent.discard(weakref.ref(self))
        if self.is_exact and announced is None:
            early = self.handle.early_step()

        def send(handle: WorkerHandle) -> None:
            for call in calls:
                call()
            handle.tick(cursor, progress)
            if early is not None:
                early.confirm()

        self._release_holds()
        if self._add(send, cursor, None if early is None else pull_seconds) and early is not None and announced is None:
            # Only now is it certain that the step gets no more pushes.
            self.early_step = early
            early.announce()
        if self._ticks_in_flight > self.limit or self._error is not None:
            self._wait(lambda: self._ticks_in_flight <= self.limit)
        self._unreported = None
        if self.clock_ahead is not None:
            self.clock_ahead += 1
        return None

    def release_commit(self) -> None:
        """Ends the head start of the next lookup."""
        if self._held_until is not None:
            with self._has_work:
                self._has_work.notify()
                self._held_until = None

    def after_early_pull(self) -> None:
        """Cuts the head start to `HEAD_START_SECONDS`, because the model may compute before its other lookups."""
        self._pull_seconds = 0.0
        if (until := self._held_until) is not None and monotonic() >= until:
            self.release_commit()

    def let_commit(self, seconds: float | None) -> None:
        """Gives an exact step some time to become durable. It raises no error."""
        self.release_commit()
        with self._changed:
            self._changed.wait_for(lambda: self._is_over or not self.is_committing, seconds)

    def raise_failure(self) -> None:
        """Raises the error of a call that has failed, without waiting for the others."""
        self._raise()

    def hold(self, pulled: threading.Event) -> None:
        """The next tick or drain waits for this, and pushes do not. It may depend only on the calls so far."""
        self._holds.append(pulled)

    def marker(self, *cancelled: threading.Event) -> Callable[[], bool]:
        """A function for any thread, which waits for the calls so far and raises their error. False if cancelled."""
        count = self._added

        def wait() -> bool:
            with self._changed:
                while self._done < count and not self._is_over:
                    if any(event.is_set() for event in cancelled):
                        return False
                    self._changed.wait(0.1)
                self._wait(lambda: self._done >= count)
            return True

        return wait

    def wake_markers(self) -> None:
        """Has them notice at once that they are cancelled."""
        with self._changed:
            self._changed.notify_all()

    def drain(self, goes_on: bool = False) -> None:
        """Waits for all calls, and raises their error. With `goes_on`, a tick after this is a new one."""
        if self.thread is not None:
            self._release_holds()
            if not self.is_idle:
                self.release_commit()
                self._wait(lambda: self._done == self._added)
            if goes_on:
                self._unreported = None

    def wait(self) -> None:
        """As `drain`, but leaves errors to the worker's next call, unless a read would then miss an exact step."""
        self._release_holds()
        if self.is_idle:
            return
        self.release_commit()
        with self._changed:
            self._changed.wait_for(lambda: self._done == self._added or self._is_over)
            if self.is_committing:
                self._raise()

    def stop(self) -> None:
        """The thread ends after its current call, and drops the others."""
        with self._changed:
            self._is_over = True
            self._changed.notify_all()
            self._has_work.notify()

    def finish(self) -> None:
        """Stops the thread and waits for it."""
        if self.thread is not None:
            self.stop()
            self.thread.finish()

    def finish_if_idle(self) -> None:
        """If all calls have succeeded, the worker can end like one that never had a thread."""
        if self.is_idle:
            self.finish()
            self.thread = None

    def abandon(self) -> None:
        """Stops the thread and ends the lease, without waiting. A call that waits for other workers ends soon."""
        with self._changed:
            self._is_over = self._is_abandoned = True
            self._changed.notify_all()
            self._has_work.notify()
            if self.thread is not None and not self._has_ended:
                self.handle.stop_waiting()
                return
        self.handle.abandon()

    def _start(self) -> None:
        self.thread = Thread("evershard-steps", self._run, self._stop_at_exit)
        self.thread.start()

    def _stop_at_exit(self) -> None:
        self.let_commit(EXIT_SECONDS)
        if not self._is_always_behind and self._done == self._added:
            # A later exit handler may still leave the job.
            self.stop()
        else:
            # Other workers may never arrive where a tick waits for them.
            self.abandon()

    def _release_holds(self) -> None:
        if not self._holds:
            return
        with self._changed:
            if self._holds and not self._is_over:
                self._calls.extend((_waiting_for(pulled), False) for pulled in self._holds)
                self._added += len(self._holds)
                self._has_work.notify()
            self._holds = []

    def _add(self, call: Call, cursor: bytes | None = None, pull_seconds: float | None = None) -> bool:
        """Only a tick has a `cursor`. With `pull_seconds`, it is held back. Returns whether the call is new."""
        with self._changed:
            self._raise()
            if self._is_over:
                raise AlreadyClosed("the worker has left its job: rejoin with job.worker()")
            # An interrupted tick is queued already.
            if is_new := cursor is None or cursor != self._unreported:
                if pull_seconds is not None:
                    now = monotonic()
                    self._held_until, self._pull_seconds = now + HEAD_START_SECONDS, pull_seconds
                    self._has_quick_steps, self._ticked_at = now < self._ticked_at + HEAD_START_SECONDS, now
                self._calls.append((call, cursor is not None))
                self._added += 1
                self._ticks_in_flight += cursor is not None
                self._unreported = cursor
            if self._held_until is None or self._held_until < self._wakes_at:
                self._has_work.notify()
        return is_new

    def _wait(self, condition: Callable[[], bool]) -> None:
        with self._changed:
            self._changed.wait_for(lambda: condition() or self._error is not None or self._is_over)
            self._raise()
            if not condition():
                raise AlreadyClosed(
                    "the worker has left its job with steps in flight: rejoin, and resume from its cursor"
                )

    def _raise(self) -> None:
        if self._error is not None:
            self._has_raised |= not isinstance(threading.current_thread(), Thread)
            raise self._error

    def _run(self) -> None:
        while (call := self._next()) is not None:
            error = None
            try:
                call[0](self.handle)
            except BaseException as failed:
                error = failed
            with self._changed:
                self._error = error
                self._done += 1
                self._ticks_in_flight -= call[1]
                self._is_over = self._is_over or error is not None
                self._changed.notify_all()
            # This frees the gradients.
            del call
        if self.early_step is not None:
            self.early_step.cancel()
        if self._is_abandoned:
            self.handle.abandon()

    def _next(self) -> tuple[Call, bool] | None:
        with self._has_work:
            while not self._is_over and (wakes_at := self._next_due()) > (now := monotonic()):
                self._wakes_at = wakes_at
                self._has_work.wait(None if wakes_at == math.inf else wakes_at - now)
            self._wakes_at = math.inf
            # A tick that was only held back counts as begun.
            self._has_ended = self._is_over and (self._held_until is None or self._error is not None)
            self._held_until = None
            return None if self._has_ended else self._calls.popleft()

    def _next_due(self) -> float:
        """Between quick steps the thread wakes in time by itself, so that a tick need not wake it only to wait."""
        now, until = monotonic(), self._held_until
        if not self._calls:
            expected = self._ticked_at + 2 * HEAD_START_SECONDS
            return now + HEAD_START_SECONDS if self._has_quick_steps and now < expected else math.inf
        if until is None:
            return now
        return until if now < until else until + self._pull_seconds


def await_exact_ticks(but: Container[StepQueue | None] = ()) -> None:
    """Keeps the order in which the program has made its calls. The package's own threads may be serving the tick."""
    for reference in tuple(_independent):
        queue = reference()
        if queue is None or queue in but or not queue.is_committing:
            continue
        if not isinstance(threading.current_thread(), Thread):
            with commit_wait():
                queue.let_commit(EXIT_SECONDS)


os.register_at_fork(before=await_exact_ticks, after_in_child=_independent.clear)


def _waiting_for(pulled: threading.Event) -> Call:
    def wait(_: WorkerHandle) -> None:
        pulled.wait()

    return wait


def _copied(value: Any) -> Any:
    """With arrays of its own, because gradients may be autograd's memory."""
    if isinstance(value, np.ndarray):
        return value.copy()
    return type(value)(_copied(part) for part in value) if isinstance(value, (list, tuple)) else value


def _write_at_exit(rates: Rates) -> None:
    # A failing cluster may be why the program exits. A restart has the rates in its own state.
    with contextlib.suppress(EvershardError):
        rates.write()


class PendingPush(Protocol):
    def done(self) -> bool: ...

    def wait(self) -> None: ...


class Backlog:
    """The error of a push is raised once, in the thread that pushed."""

    def __init__(self) -> None:
        #: Each push with the thread that started it, oldest first.
        self._threads: dict[PendingPush, Owner] = {}
        self._staged: PendingPush | None = None
        #: Only the thread of a worker waits for its ticks, because they may be waiting for another thread's worker.
        self._own = Local(queues=weakref.WeakSet, due=list)
        #: An exact tick waits only for other processes, so the lookups of all threads follow it.
        self._exact: tuple[weakref.ref[StepQueue], ...] = ()
        self._announcers: tuple[weakref.ref[Announcer], ...] = ()
        #: The rates that the workers' steps carry, while the worker exists or a definition lacks one.
        self._rates: weakref.WeakSet[Rates] = weakref.WeakSet()
        self._unwritten: dict[Rates, AtExit] = {}
        self._lock = threading.Lock()

    @property
    def pending(self) -> list[PendingPush]:
        return list(self._threads)

    @property
    def staged(self) -> PendingPush | None:
        """The only pending push, if it is sent in two stages."""
        return self._staged if len(self._threads) == 1 and self._staged in self._threads else None

    def older_than(self, count: int) -> list[PendingPush]:
        """The pending pushes without the last `count`."""
        pushes = self.pending
        return pushes[: max(len(pushes) - max(count, 0), 0)]

    def add_queue(self, queue: StepQueue) -> None:
        """Its worker raises its errors."""
        self._own.queues.add(queue)
        if queue.exact_overlaps and weakref.ref(queue) not in self._exact:
            with self._lock:
                self._exact = (*(one for one in self._exact if one() is not None), weakref.ref(queue))

    def committing(self) -> list[StepQueue]:
        """The queues with a tick that a lookup must wait for, unless it pulls its result early."""
        return [queue for one in self._exact if (queue := one()) is not None and queue.is_committing]

    def add_announcer(self, announcer: Announcer) -> None:
        if weakref.ref(announcer) not in self._announcers:
            with self._lock:
                self._announcers = (*(one for one in self._announcers if one() is not None), weakref.ref(announcer))

    def results(self) -> list[StepResult]:
        """Those of the runs that are between ``optimizer.step()`` and the commit."""
        return [result for one in self._announcers if (announcer := one()) and (result := announcer.result)]

    def await_commit(self, queue: StepQueue) -> None:
        """For a lookup. Only the worker's own thread gets its error, because another one may train another job."""
        if queue in self._own.queues:
            queue.drain()
        else:
            queue.let_commit(None)

    def add(self, push: PendingPush, is_staged: bool) -> None:
        self._threads[push] = owner()
        if is_staged:
            self._staged = push

    def add_rates(self, rates: Rates) -> None:
        """Follows a change of them."""
        if rates not in self._unwritten:
            self._rates.add(rates)
            self._unwritten[rates] = AtExit(functools.partial(_write_at_exit, rates))

    def write_rates(self) -> None:
        """Brings the tables' definitions up to date."""
        for rates in list(self._unwritten):
            rates.write()
            if at_exit := self._unwritten.pop(rates, None):
                at_exit.cancel()
            # Another thread may have changed one meanwhile.
            if not rates.are_written:
                self.add_rates(rates)

    def forget_rates(self, names: Sequence[str] | None = None) -> None:
        """These definitions are about to be replaced. Without names, none will be written any more."""
        for rates in list(self._rates) if names else ():
            rates.drop(names or ())
        while names is None and self._unwritten:
            self._unwritten.popitem()[1].cancel()

    def before_next_use(self, call: Callable[[], None]) -> None:
        """Has this thread's next `settle` or `run_due` make the call."""
        self._own.due.append(call)

    def run_due(self) -> None:
        while self._own.due:
            self._own.due.pop()()

    def settle(self, keep: int = 0, is_lookup: bool = False, is_status: bool = False) -> None:
        """Waits for all but the last `keep` pushes, and raises the first error of this thread's.

        A lookup deals with the queues that are `committing` itself. A call for a status waits only for this thread's
        queues on this connection, because it may be watching a tick that is stuck.
        """
        self.run_due()
        for queue in list(self._own.queues) if not keep and self._own.queues else ():
            if not (is_lookup and queue.is_exact):
                with commit_wait() if queue.is_committing else Span("tick"):
                    queue.wait()
                self._own.queues.discard(queue)
        if _independent and not is_status:
            await_exact_ticks(but=[one() for one in self._exact] if is_lookup else ())
        if not self._threads:
            return
        pushes = self._threads.copy()
        with Span("wait_for_push"):
            for position, (push, thread) in enumerate(pushes.items()):
                # A later push would overtake the second stage.
                if position >= len(pushes) - keep and push is not self._staged and not push.done():
                    return
                try:
                    push.wait()
                except Exception:
                    # A signal handler may raise while the push goes on.
                    if not push.done():
                        raise
                    if thread is owner():
                        del self._threads[push]
                        raise
                else:
                    self._threads.pop(push, None)

    def wait(self) -> None:
        """Waits for all pushes, and leaves their errors to `settle`."""
        for push in self.pending:
            try:
                push.wait()
            except Exception:
                if not push.done():
                    raise
