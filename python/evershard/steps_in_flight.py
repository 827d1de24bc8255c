"""Ends of steps that are under way while the next steps are computed: ``job.worker(rank, steps_in_flight=n)``.

A thread makes a worker's asynchronous pushes and its ticks, in the order in which they were called: the next step's pushes begin
when the last step's tick is over, as without it. So whatever holds up a push or a tick (a leader that died, a worker that is
slow) holds up the thread, and the worker only when *n* ends of steps are under way.

Invariants:

* at most `limit` steps are ended and not over when :meth:`StepsInFlight.tick` returns;
* nothing is done after something failed: what failed is raised by every later call, and the rank's cursor is that of the last
  step that is over;
* an end of a step that was broken off (Ctrl-C) and is called again, before the worker does anything else, is the same one.

Not here: what the calls do (the native worker), and what they are called with (job.py).
"""

from __future__ import annotations

import atexit
import collections
import threading
import weakref
from typing import TYPE_CHECKING, Any, Callable, Deque, List, Optional, Tuple

import numpy as np

from evershard.errors import AlreadyClosed

if TYPE_CHECKING:
    from evershard import _evershard

__all__ = ["StepsInFlight"]

#: A call of the native worker, and whether it ends a step.
_Call = Tuple[Callable[["_evershard.WorkerHandle"], None], bool]


class StepsInFlight:
    """The thread of one worker, and what it has yet to do."""

    def __init__(self, handle: "_evershard.WorkerHandle", limit: int, is_optional: bool = False):
        #: How many steps may be under way.
        self.limit = limit
        #: Whether the worker can go on without this thread, as after a pipeline.
        self.is_optional = is_optional
        self._handle = handle
        self._calls: Deque[_Call] = collections.deque()
        #: Ticks that were called and are not over.
        self._ending = 0
        #: The cursor of the last end of a step, until `tick` has returned for it or something else came behind it.
        self._unheard: Optional[bytes] = None
        #: How many calls were made, and how many of them are over.
        self._added = self._done = 0
        #: Pulls that the next tick must not overtake.
        self._holds: List[threading.Event] = []
        self._is_over = False
        self._is_abandoned = False
        self._has_ended = False
        self._error: Optional[BaseException] = None
        self._changed = threading.Condition()
        self.thread = threading.Thread(target=self._run, name="evershard-steps", daemon=True)
        _all.add(self)
        # Last registered, first run: before what ends the servers of an `es.local`, whose answers the thread may be waiting for.
        atexit.unregister(_end_all)
        atexit.register(_end_all)
        self.thread.start()

    def push(self, group: list) -> None:
        """Gradients as part of the step that is being computed; their arrays may be changed when this returns."""
        group = _copied(group)
        self._add((lambda handle: handle.push_many(group, False), False))

    def run(self, call: Callable[["_evershard.WorkerHandle"], None]) -> None:
        """Any other call, in its turn."""
        self._add((call, False))

    def hold(self, pulled: threading.Event) -> None:
        """The next tick or drain waits for this, and pushes do not. It may depend only on the calls so far."""
        self._holds.append(pulled)

    def marker(self, cancelled: threading.Event) -> Callable[[], bool]:
        """A function for any thread, which waits for the calls so far and raises their error. False if it is cancelled."""
        count = self._added

        def wait() -> bool:
            with self._changed:
                while self._done < count and not self._is_over:
                    if cancelled.is_set():
                        return False
                    self._changed.wait(0.1)
                self._wait(lambda: self._done >= count)
            return True

        return wait

    def wait_for_ticks(self) -> None:
        self._wait(lambda: not self._ending)

    def wait(self) -> None:
        """As :meth:`drain`, and leaves errors to the worker's next call."""
        with self._changed:
            self._release_holds()
            self._changed.wait_for(lambda: self._done == self._added or self._is_over)

    def tick(self, cursor: bytes, progress: list) -> None:
        """Ends the step; returns when at most `limit` are under way. Broken off, it may be called again."""
        self._release_holds()
        self._add((lambda handle: handle.tick(cursor, progress), True), cursor)
        self._wait(lambda: self._ending <= self.limit)
        self._unheard = None

    def drain(self, goes_on: bool = False) -> None:
        """Returns when everything is done. `goes_on`: something else comes behind it, and the worker does not just look."""
        self._release_holds()
        self._wait(lambda: self._done == self._added)
        if goes_on:
            self._unheard = None

    def stop(self) -> None:
        """The thread ends after the call that it is at. What it has not done is forgotten."""
        with self._changed:
            self._is_over = True
            self._changed.notify_all()

    def abandon(self) -> None:
        """The same, and then the worker stops without a word. Waits for nothing; a call that waits for others ends soon."""
        with self._changed:
            self._is_over = self._is_abandoned = True
            self._changed.notify_all()
            if not self._has_ended:
                self._handle.stop_waiting()
                return
        self._handle.abandon()

    def join(self) -> None:
        """Waits for the thread, which was stopped."""
        if self.thread is not threading.current_thread():
            self.thread.join()

    def _release_holds(self) -> None:
        with self._changed:
            if self._holds and not self._is_over:
                self._calls.extend((lambda _, pulled=pulled: pulled.wait(), False) for pulled in self._holds)
                self._added += len(self._holds)
                self._changed.notify_all()
            self._holds = []

    def _add(self, call: _Call, cursor: Optional[bytes] = None) -> None:
        """`cursor`: that of an end of a step."""
        with self._changed:
            self._raise()
            if self._is_over:
                raise AlreadyClosed("the worker has left its job: rejoin with job.worker()")
            # One that was broken off is there already.
            if cursor is None or cursor != self._unheard:
                self._calls.append(call)
                self._added += 1
                self._ending += call[1]
                self._unheard = cursor
            self._changed.notify_all()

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
            raise self._error

    def _run(self) -> None:
        while (call := self._next()) is not None:
            error = None
            try:
                call[0](self._handle)
            except BaseException as failed:  # noqa: BLE001 - raised by the worker's next call
                error = failed
            with self._changed:
                self._done += 1
                self._ending -= call[1]
                self._error = error
                self._is_over = self._is_over or error is not None
                self._changed.notify_all()
            # What was pushed is not needed any more.
            del call
        if self._is_abandoned:
            self._handle.abandon()

    def _next(self) -> Optional[_Call]:
        """The next call; None when there shall be none any more."""
        with self._changed:
            self._changed.wait_for(lambda: self._calls or self._is_over)
            self._has_ended = self._is_over
            return None if self._is_over else self._calls.popleft()


def _copied(value: Any) -> Any:
    """The same with arrays of its own: gradients may be autograd's own memory."""
    if isinstance(value, np.ndarray):
        return value.copy()
    return type(value)(_copied(part) for part in value) if isinstance(value, (list, tuple)) else value


#: Those whose thread may run: a daemon thread inside a native call must not meet the end of the interpreter.
_all: "weakref.WeakSet[StepsInFlight]" = weakref.WeakSet()


def _end_all() -> None:
    for steps in list(_all):
        # Not in a forked child, which has no such thread. Other workers may never come to where a tick waits for them.
        if steps.thread.is_alive():
            if steps.is_optional and steps._done == steps._added:
                # A later exit handler may still leave the job.
                steps.stop()
            else:
                steps.abandon()
            steps.join()
