"""How often each id was looked up, for the tables whose `filter_freq` or `max_rows` depends on that.

The client counts an id once for each of its rows in a push, but the gradient of a lookup has one row per distinct id.
So the counts accompany the gradient, and the push gets a row of zeros for each repeat. The client sums the rows of an
id before it sends them, so these rows never reach the network.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np

#: Arrays ``uint64[n, 2]`` of ids and their counts. An id may be in several rows.
Counts = tuple[np.ndarray, ...]
_NO_LIMIT = (1 << 32) - 1
#: More arrays are merged, so that a long accumulation needs memory only for its distinct ids.
_PARTS_MAX = 32


class Occurrences(NamedTuple):
    """The counts of the lookups in one gradient that no step has pushed yet."""

    #: Of this process, since the ranks last averaged.
    local: Counts = ()
    #: Of all ranks until then. A sharded gradient has only those of this rank's ids.
    agreed: Counts = ()


def count(table: Any, ids: np.ndarray, inverse: np.ndarray, padding: int | None) -> Counts:
    """Those of one lookup, given each id's position in `ids`. Empty if repeats do not matter to the table."""
    if _limit(table) <= 1:
        return ()
    pairs = np.empty((len(ids), 2), np.uint64)
    pairs[:, 0], pairs[:, 1] = ids, np.bincount(inverse, minlength=len(ids))[: len(ids)]
    return (pairs if padding is None else np.delete(pairs, padding, 0),)


def combined(first: Counts, second: Counts) -> Counts:
    """The counts of both."""
    both = first + second
    return (_merged(both),) if len(both) > _PARTS_MAX else both


def _merged(counts: Counts) -> np.ndarray:
    """One array, with each id once and in ascending order."""
    pairs = np.concatenate([np.empty((0, 2), np.uint64), *counts])
    if not len(pairs):
        return pairs
    pairs = pairs.take(np.argsort(pairs[:, 0], kind="stable"), 0)
    starts = np.flatnonzero(np.r_[True, pairs[1:, 0] != pairs[:-1, 0]])
    return np.stack([pairs[starts, 0], np.add.reduceat(pairs[:, 1], starts)], 1)


def with_repeats(table: Any, ids: Any, rows: Any, counts: Counts) -> tuple[Any, Any]:
    """The distinct ids and their rows, followed by the repeats. `rows` may be a function that waits for them."""
    if not counts:
        return ids, rows
    if len(counts) == 1 and np.array_equal(counts[0][:, 0], ids):
        times = counts[0][:, 1]
    else:
        pairs = _merged((*counts, np.stack([ids, np.zeros_like(ids)], 1)))
        times = pairs[np.searchsorted(pairs[:, 0], ids), 1]
    repeats = np.repeat(np.arange(len(ids)), np.clip(times.astype(np.int64), 1, _limit(table)) - 1)
    if not len(repeats):
        return ids, rows

    def extend(sums: np.ndarray) -> np.ndarray:
        extended = np.zeros((len(sums) + len(repeats), sums.shape[1]), np.float32)
        extended[: len(sums)] = sums
        if not np.isfinite(sums).all():
            # Under "skip_row", a finite repeat would update a row that must be skipped.
            extended[len(sums) :] = np.where(np.isfinite(sums), 0, sums)[repeats]
        return extended

    return np.concatenate([ids, ids[repeats]]), (lambda: extend(rows())) if callable(rows) else extend(rows)


def _limit(table: Any) -> int:
    """The count of an id in one push beyond which the table's rules make no difference."""
    layout = table.cluster._catalog.get(table.name).layout
    # The rules of a table that was opened by name are unknown.
    if not layout:
        return _NO_LIMIT
    admission, eviction = layout[2:4]
    # Another client may raise filter_freq.
    counts = (eviction is not None and eviction.max_rows) or (admission is not None and admission.filter_freq > 1)
    return _NO_LIMIT if counts else 1
