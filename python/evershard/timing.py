"""Measures where the steps of this process spend their time."""

from __future__ import annotations

import threading
from collections.abc import Callable
from time import perf_counter
from typing import Any

NAMES = ("lookup", "pull", "gradients", "push", "wait_for_push", "tick")

#: Opens a range of this name in a profiler, or returns None while none runs. `evershard.torch` sets it.
profiler_range: Callable[[str], Any] | None = None


class _Thread(threading.local):
    #: The time of the spans that have ended inside the innermost open one.
    nested = 0.0


_thread = _Thread()
_calls = dict.fromkeys(NAMES, 0)
_seconds = dict.fromkeys(NAMES, 0.0)


class Span:
    """Adds the duration of a block to one of `NAMES`, except for the spans inside it."""

    def __init__(self, name: str):
        self._name = name

    def __enter__(self) -> None:
        self._range = profiler_range and profiler_range(f"evershard.{self._name}")
        self._siblings, _thread.nested = _thread.nested, 0.0
        self._start = perf_counter()

    def __exit__(self, *error: object) -> None:
        elapsed = perf_counter() - self._start
        _calls[self._name] += 1
        _seconds[self._name] += elapsed - _thread.nested
        _thread.nested = self._siblings + elapsed
        if self._range is not None:
            self._range.__exit__(*error)


def timings(*, reset: bool = False) -> dict[str, dict[str, float]]:
    """The ``calls`` and ``seconds`` of each part of a step, since the process started or the last `reset`."""
    totals = {name: {"calls": _calls[name], "seconds": _seconds[name]} for name in NAMES}
    if reset:
        _calls.update(dict.fromkeys(NAMES, 0))
        _seconds.update(dict.fromkeys(NAMES, 0.0))
    return totals
