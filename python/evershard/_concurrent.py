"""Makes many blocking calls to the cluster at the same time, so that they share round trips and log syncs."""

from __future__ import annotations

import collections
import contextvars
import functools
from collections.abc import Callable, Sequence
from typing import TypeVar

from evershard._step.threads import Thread

_CALLS_IN_FLIGHT = 16
Item = TypeVar("Item")
Result = TypeVar("Result")


def concurrently(function: Callable[[Item], Result], items: Sequence[Item]) -> list[Result]:
    """The result for each item. The calls see this thread's context variables, but not its PyTorch modes.

    After an error no further call starts. Those in flight end, and the error of the earliest item is raised.
    """
    if len(items) < 2:
        return [function(item) for item in items]
    waiting = collections.deque(range(len(items)))
    results: dict[int, Result] = {}
    errors: dict[int, BaseException] = {}

    def work() -> None:
        while True:
            try:
                at = waiting.popleft()
            except IndexError:
                return
            try:
                results[at] = function(items[at])
            except BaseException as error:
                waiting.clear()
                errors[at] = error

    runs = [functools.partial(contextvars.copy_context().run, work) for _ in items[:_CALLS_IN_FLIGHT]]
    threads = [Thread("evershard-call", run, waiting.clear) for run in runs]
    try:
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.finish()
    finally:
        waiting.clear()
    if errors:
        raise errors[min(errors)]
    return [results[at] for at in range(len(items))]
