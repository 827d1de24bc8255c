"""Ties this thread's ``assign()`` and ``remove()`` to a worker, so that they end when it is fenced.

Checking the worker before a write is not enough, because the process can freeze between the two. With a fence, the
shards refuse the write once another worker has joined.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from contextvars import ContextVar

from evershard._evershard import Fence

#: With the cluster object whose writes it covers.
_current: ContextVar[tuple[object, Fence] | None] = ContextVar("fence", default=None)


@contextlib.contextmanager
def behind(cluster: object, fence: Fence) -> Iterator[None]:
    token = _current.set((cluster, fence))
    try:
        yield
    finally:
        _current.reset(token)


def of(cluster: object) -> Fence | None:
    """The fence of the enclosing `behind`, if that is for this cluster object."""
    current = _current.get()
    return current[1] if current is not None and current[0] is cluster else None
