"""Measures where the steps of this process spend their time."""

from __future__ import annotations

import threading
from collections.abc import Callable
from time import perf_counter
from typing import Any

NAMES = ("lookup", "pull", "gradients", "push", "wait_for_push", "tick")
#: Listed once a loop with ``overlap=True`` has run: the lookups and ticks that waited for a commit after all.
WAIT_FOR_COMMIT = "wait_for_commit"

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
        self.name = name

    def __enter__(self) -> Span:
        self._range = profiler_range and profiler_range(f"evershard.{self.name}")
        self._siblings, _thread.nested = _thread.nested, 0.0
        self._start = perf_counter()
        return self

    def __exit__(self, *error: object) -> None:
        elapsed = perf_counter() - self._start
        _seconds[self.name] = _seconds.get(self.name, 0.0) + elapsed - _thread.nested
        _calls[self.name] = _calls.get(self.name, 0) + 1
        _thread.nested = self._siblings + elapsed
        if self._range is not None:
            self._range.__exit__(*error)


def timings(*, reset: bool = False) -> dict[str, dict[str, float]]:
    """The ``calls`` and ``seconds`` of each part of a step, since the process started or the last `reset`.

    No time is counted twice, and a pipeline's background threads are left out.

    | Key | Time spent |
    |---|---|
    | ``lookup`` | Finding distinct ids, gathering and pooling. A pipeline's expected lookups count as one call |
    | ``pull`` | Waiting for rows |
    | ``gradients`` | Summing gradients after the backward pass |
    | ``push`` | Sending gradients, and waiting for them unless a pipeline or a job does |
    | ``wait_for_push`` | Waiting for a pipeline's pushes |
    | ``tick`` | In ``worker.tick()`` |
    | ``wait_for_commit`` | With ``overlap=True``, waiting for a step whose result was not available early |

    The last key appears with the first such wait. A commit that only outlasts the computation counts under the others.
    """
    totals = {name: {"calls": _calls[name], "seconds": _seconds[name]} for name in list(_calls)}
    if reset:
        _calls.update(dict.fromkeys(totals, 0))
        _seconds.update(dict.fromkeys(totals, 0.0))
    return totals
