"""Keeps `step_timeout` from counting a wait for a server-side checkpoint.

Such a wait has deadlines of its own: the servers give up a checkpoint that makes no progress, and the connection
notices a server that stops answering. The other ranks wait meanwhile in their next collective, so they must know too.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterator

from evershard._run.ranks.agreement import Agreement
from evershard._step.threads import Thread

#: A rank learns of another's wait within two checks, so these may take a quarter of the timeout.
_CHECKS_PER_TIMEOUT = 8
_CHECK_SECONDS_MAX = 60.0


class CheckpointWaits:
    """Those of one start. `beat` shows the watchdog that the rank is alive.

    A waiting rank keeps raising a shared count, so one that dies or freezes excuses the others no longer.
    """

    def __init__(self, step_timeout: float | None, beat: Callable[[], None], agreement: Agreement | None):
        self._beat = beat
        self._agreement = agreement
        self._is_waiting = False
        self._stopped = threading.Event()
        self._thread: Thread | None = None
        if step_timeout is not None:
            seconds = min(float(step_timeout) / _CHECKS_PER_TIMEOUT, _CHECK_SECONDS_MAX)
            self._thread = Thread("evershard-checkpoint-waits", lambda: self._run(seconds), self._stopped.set)
            self._thread.start()

    @contextlib.contextmanager
    def waiting(self) -> Iterator[None]:
        """For the training thread."""
        self._is_waiting = True
        try:
            yield
        finally:
            self._is_waiting = False

    def close(self) -> None:
        self._stopped.set()
        if self._thread is not None:
            self._thread.join(Thread.STAY_SECONDS)

    def _run(self, seconds: float) -> None:
        seen = 0
        while not self._stopped.wait(seconds):
            is_waiting = self._is_waiting
            count = seen + is_waiting
            if self._agreement is not None:
                # The store ends with the first rank, whose loss the watchdog notices.
                with contextlib.suppress(RuntimeError):
                    count = self._agreement.count_waits(int(is_waiting))
            if is_waiting or count != seen:
                self._beat()
            seen = count
