"""Measures where the steps of this process spend their time."""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable
from time import perf_counter
from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:
    from typing import ParamSpec

    P = ParamSpec("P")
T = TypeVar("T")

NAMES = ("lookup", "pull", "gradients", "push", "wait_for_push", "tick")
#: Listed once a loop with overlap has run: the lookups and ticks that waited for a commit after all.
WAIT_FOR_COMMIT = "wait_for_commit"
#: Listed only if they have occurred since the last reset: three habits that wait for a commit, and the rest.
WAIT_FOR_AFTER_STEP, WAIT_FOR_CLUSTER_USE = "wait_for_after_step", "wait_for_cluster_use"
SET_OPTIONS, OPERATIONS, OTHER = "set_options", "operations", "other"

#: Opens a range of this name in a profiler, or returns None while none runs. `evershard.torch` sets it.
profiler_range: Callable[[str], Any] | None = None


class _Thread(threading.local):
    #: The time of the spans that have ended inside the innermost open one.
    nested = 0.0
    #: Of the innermost open one.
    name: str | None = None


_thread = _Thread()
_calls = dict.fromkeys(NAMES, 0)
_seconds = dict.fromkeys(NAMES, 0.0)


class Span:
    """Adds the duration of a block to a key of `timings`, except for the spans inside it. None is the user's code."""

    def __init__(self, name: str | None):
        self.name = name

    def __enter__(self) -> Span:
        self._start = perf_counter()
        self._range = profiler_range(f"evershard.{self.name}") if profiler_range and self.name else None
        self._siblings, _thread.nested = _thread.nested, 0.0
        self._outer, _thread.name = _thread.name, self.name
        return self

    def __exit__(self, *error: object) -> None:
        elapsed = perf_counter() - self._start
        if self.name is not None:
            _seconds[self.name] = _seconds.get(self.name, 0.0) + elapsed - _thread.nested
            _calls[self.name] = _calls.get(self.name, 0) + 1
        _thread.nested, _thread.name = self._siblings + elapsed, self._outer
        if self._range is not None:
            self._range.__exit__(*error)


def follow_thread() -> Callable[[], str | None]:
    """The result gives any thread the name of the calling thread's innermost open span."""
    own = vars(_thread)
    return lambda: own.get("name")


def commit_wait() -> Span:
    """For a use of the cluster that waits for a commit. Every step's push does so, whatever the loop's habits."""
    return Span("tick" if _thread.name in ("push", "tick", SET_OPTIONS, OTHER) else WAIT_FOR_CLUSTER_USE)


def timed(name: str) -> Callable[[Callable[P, T]], Callable[P, T]]:
    """Makes each call of a function a `Span`."""

    def decorate(function: Callable[P, T]) -> Callable[P, T]:
        @functools.wraps(function)
        def call(*args: P.args, **kwargs: P.kwargs) -> T:
            with Span(name):
                return function(*args, **kwargs)

        return call

    return decorate


def timings(*, reset: bool = False) -> dict[str, dict[str, float]]:
    """The ``calls`` and ``seconds`` of each part of a step, since the process started or the last `reset`.

    Together they are the time that a step spends in Evershard, to within 10%. No time is counted twice, and a
    pipeline's background threads are left out.

    | Key | Time spent |
    |---|---|
    | ``lookup`` | Finding distinct ids, gathering and pooling. A pipeline's expected lookups count as one call |
    | ``pull`` | Waiting for rows |
    | ``gradients`` | Summing gradients after the backward pass |
    | ``push`` | Sending gradients, and waiting for them unless a pipeline or a job does |
    | ``wait_for_push`` | Waiting for a pipeline's pushes |
    | ``tick`` | In ``worker.tick()`` |
    | ``wait_for_commit`` | With overlap, waiting for a step whose result was not available early |
    | ``wait_for_after_step`` | Waiting for a commit, because a function of ``run.after_step`` is due |
    | ``wait_for_cluster_use`` | Waiting for a commit, because the loop uses the cluster for more than lookups |
    | ``set_options`` | Writing changed options to the tables' definitions, which can wait for the commit |
    | ``operations`` | PyTorch's operations on the tables and their gradients, such as clipping |
    | ``other`` | The rest, such as checks and keeping the loop's position |

    The last six keys appear when they first occur. A commit that only outlasts the computation counts under ``tick``,
    ``push`` or ``pull``.
    """
    names = [name for name, calls in _calls.copy().items() if calls or name in (*NAMES, WAIT_FOR_COMMIT)]
    totals = {name: {"calls": _calls[name], "seconds": _seconds[name]} for name in names}
    if reset:
        _calls.update(dict.fromkeys(totals, 0))
        _seconds.update(dict.fromkeys(totals, 0.0))
    return totals
