"""Tells the servers what they cannot see of a start, such as why it ends. ``run show`` and ``health`` show that."""

from __future__ import annotations

import contextlib

from evershard._run.stored.membership import Membership

#: The servers keep less.
_CHARACTERS_MAX = 1000


def describe(error: BaseException) -> str:
    """Its type and message, as valid Unicode."""
    try:
        message = str(error)[:_CHARACTERS_MAX]
    except Exception:
        message = ""
    text = f"{type(error).__name__}: {message}" if message else type(error).__name__
    return text.encode(errors="backslashreplace").decode()


class Reports:
    """Any thread may call these methods. They take at most 2 s, and do nothing before the rank has joined."""

    def __init__(self, member: Membership):
        self._member = member

    def end(self, cause: str) -> None:
        if self._member.reporter is not None:
            # A DataLoader's signal handler raises this in any wait when its workers die.
            with contextlib.suppress(RuntimeError):
                self._member.reporter.end(cause)

    def skipping(self, batches: int) -> None:
        if self._member.reporter is not None:
            self._member.reporter.skipping(batches)

    def repeated(self, is_equal: bool) -> None:
        """Whether the step that this start has repeated had the ids of the interrupted one."""
        if self._member.reporter is not None:
            self._member.reporter.repeated(is_equal)
