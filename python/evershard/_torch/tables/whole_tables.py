"""Keeps the tables that were last read whole, so that the next read transfers only the rows that have changed.

Every read asks the servers, so it sees the writes of all clients.
"""

from __future__ import annotations

import weakref
from typing import Any, NamedTuple

import numpy as np

from evershard._evershard import KeptRows
from evershard._step import residents
from evershard.timing import Span


class _Copy(NamedTuple):
    rows: KeptRows
    #: The connection, the table's number and the count of rows.
    terms: tuple
    size: int


#: By owner, least recently read first. A copy is absent while it is being read, and after a failure.
_copies: dict[weakref.ref, _Copy] = {}


def read_whole(owner: Any, table: Any, count: int, max_bytes: int) -> np.ndarray:
    """A new array of the first `count` rows. The copies of this process then total at most `max_bytes`."""
    native = table.cluster._settled()
    if residents.serving(table.cluster, table.name) is not None:
        return np.asarray(table.pull(np.arange(count, dtype=np.uint64)))
    key, terms = weakref.ref(owner, _forget), (native, table.number, count)
    copy = _copies.pop(key, None)
    if copy is None or copy.terms != terms:
        kept = KeptRows.of(table._in(table.cluster, native), np.arange(count, dtype=np.uint64))
        copy = _Copy(kept, terms, 4 * count * table.dim)
    with Span("pull"):
        rows = copy.rows.read().reshape(count, table.dim)
    _copies[key] = copy
    for other, older in reversed(_copies.copy().items()):
        max_bytes -= older.size
        if max_bytes < 0:
            _forget(other)
    return rows


def _forget(key: weakref.ref) -> None:
    _copies.pop(key, None)
