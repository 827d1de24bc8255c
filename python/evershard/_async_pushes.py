"""Reports the errors of asynchronous pushes that nobody has waited for."""

from __future__ import annotations

import traceback

from evershard import _evershard
from evershard._step.threads import AtExit
from evershard.errors import EvershardError


class AsyncPushes:
    """Those of one connection. An error is raised by the next such push, by ``close()``, or else at the exit."""

    def __init__(self, native: _evershard.Connection) -> None:
        self._native = native
        self._unseen = _evershard.Unseen()
        self._at_exit = AtExit(self._settle_at_exit)

    def begin(self, groups: list[tuple[list[_evershard._Push], float | None]]) -> _evershard.PendingPush:
        """Sends nothing if it raises the error of an earlier push whose handle was dropped."""
        self._unseen.check()
        push = self._native.push_begin(groups)
        self._unseen.add(push)
        return push

    def settle(self) -> None:
        """Waits for all pushes, and raises the first error that no ``wait()`` has raised."""
        self._at_exit.cancel()
        self._unseen.settle()

    def _settle_at_exit(self) -> None:
        try:
            self._unseen.settle()
        except EvershardError:
            traceback.print_exc()
            _evershard.fail_at_exit()
