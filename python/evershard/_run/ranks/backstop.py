"""Ends a process whose watchdog cannot run, because native code holds the GIL.

The timer of `faulthandler` needs no GIL. It prints the stacks and exits with 1, which leaves the host's copy of the
last commit. A process has one such timer.
"""

from __future__ import annotations

import faulthandler
import os
import threading

_lock = threading.RLock()
#: The seconds that each owner allows.
_limits: dict[object, float] = {}
_SECONDS_MAX = 1e8


def set_limit(owner: object, seconds: float | None) -> None:
    """The process ends unless `postpone` is called this often. None withdraws the owner's limit."""
    with _lock:
        if seconds is not None:
            _limits[owner] = min(seconds, _SECONDS_MAX)
        elif _limits.pop(owner, None) is not None:
            faulthandler.cancel_dump_traceback_later()
        postpone()


def postpone() -> None:
    with _lock:
        if _limits:
            faulthandler.dump_traceback_later(min(_limits.values()), file=2, exit=True)


def _before_fork() -> None:
    """At its exit, a child would wait for the timer's thread, which it lacks."""
    _lock.acquire()
    if _limits:
        faulthandler.cancel_dump_traceback_later()


def _in_parent() -> None:
    _lock.release()
    postpone()


def _in_child() -> None:
    _limits.clear()
    _lock.release()


os.register_at_fork(before=_before_fork, after_in_parent=_in_parent, after_in_child=_in_child)
