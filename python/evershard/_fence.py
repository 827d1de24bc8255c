"""Ties ``assign()``, ``remove()`` and ``clear()`` to a worker, so that they end when it is fenced.

Checking the worker before a write is not enough, because the process can freeze between the two. With a fence, the
shards refuse the write once another worker has joined.
"""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Callable, Iterable, Iterator
from contextvars import ContextVar

from evershard._evershard import Fence

_Source = Callable[[], Fence | None]

#: With the cluster object whose writes it covers.
_current: ContextVar[tuple[object, Fence] | None] = ContextVar("fence", default=None)
#: By cluster object and table.
_sources: weakref.WeakKeyDictionary[object, dict[str, weakref.WeakMethod[_Source]]] = weakref.WeakKeyDictionary()


@contextlib.contextmanager
def behind(cluster: object, fence: Fence) -> Iterator[None]:
    """Covers this thread's writes in the block."""
    token = _current.set((cluster, fence))
    try:
        yield
    finally:
        _current.reset(token)


def cover(cluster: object, tables: Iterable[str], source: _Source) -> None:
    """Covers the writes of all threads to these tables with the fence that the method `source` has at the time."""
    _sources.setdefault(cluster, {}).update(dict.fromkeys(tables, weakref.WeakMethod(source)))


def of(cluster: object, table: str = "") -> Fence | None:
    """The fence of the enclosing `behind`, if that is for this cluster object, or else the table's."""
    current = _current.get()
    if current is not None and current[0] is cluster:
        return current[1]
    reference = _sources.get(cluster, {}).get(table)
    source = None if reference is None else reference()
    return None if source is None else source()
