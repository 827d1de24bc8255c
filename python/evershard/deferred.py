"""Pushes that a pipeline has started and not waited for.

Every other use of the cluster waits for them first, so a program cannot tell them from synchronous pushes. An
error is raised once, in the thread that pushed.
"""

from __future__ import annotations

import contextlib
import threading

from evershard._evershard import PendingPush
from evershard.errors import EvershardError
from evershard.timing import Span


class DeferredPushes:
    """Those of one connection."""

    def __init__(self) -> None:
        #: Each push with the thread that started it, oldest first.
        self._threads: dict[PendingPush, int] = {}
        self._staged: PendingPush | None = None

    @property
    def pending(self) -> list[PendingPush]:
        return list(self._threads)

    @property
    def staged(self) -> PendingPush | None:
        """The only pending push, if it is sent in two stages."""
        return self._staged if len(self._threads) == 1 and self._staged in self._threads else None

    def add(self, push: PendingPush, is_staged: bool) -> None:
        self._threads[push] = threading.get_ident()
        if is_staged:
            self._staged = push

    def settle(self, keep: int = 0) -> None:
        """Waits for all but the last `keep` pushes, and raises the first error of this thread's."""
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
                except EvershardError:
                    if thread == threading.get_ident():
                        del self._threads[push]
                        raise
                else:
                    self._threads.pop(push, None)

    def wait(self) -> None:
        """Waits for all pushes, and leaves their errors to `settle`."""
        for push in self.pending:
            with contextlib.suppress(EvershardError):
                push.wait()
