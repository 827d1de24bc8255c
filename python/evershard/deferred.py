"""Pushes and ticks that a pipeline has started and not waited for.

Every other use of the cluster waits for them first, so a program cannot tell them from synchronous pushes. An
error is raised once, in the thread that pushed.
"""

from __future__ import annotations

import threading
import weakref
from typing import Protocol

from evershard.steps_in_flight import StepsInFlight
from evershard.timing import Span


class PendingPush(Protocol):
    def done(self) -> bool: ...

    def wait(self) -> None: ...


class _Thread(threading.local):
    def __init__(self) -> None:
        #: Only the thread of a worker waits for its ticks, because they may be waiting for another thread's worker.
        self.steps: weakref.WeakSet[StepsInFlight] = weakref.WeakSet()


class DeferredPushes:
    """Those of one connection."""

    def __init__(self) -> None:
        #: Each push with the thread that started it, oldest first.
        self._threads: dict[PendingPush, int] = {}
        self._staged: PendingPush | None = None
        self._own = _Thread()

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

    def add_steps(self, steps: StepsInFlight) -> None:
        """The worker raises their errors."""
        self._own.steps.add(steps)

    def add(self, push: PendingPush, is_staged: bool) -> None:
        self._threads[push] = threading.get_ident()
        if is_staged:
            self._staged = push

    def settle(self, keep: int = 0) -> None:
        """Waits for all but the last `keep` pushes, and raises the first error of this thread's."""
        if not keep and self._own.steps:
            with Span("tick"):
                for steps in self._own.steps:
                    steps.wait()
            self._own.steps.clear()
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
                    if thread == threading.get_ident():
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
