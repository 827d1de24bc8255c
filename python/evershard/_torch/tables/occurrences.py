"""How often each id was looked up, for the tables whose `filter_freq` or `max_rows` depends on that.

The gradient of a lookup has one row per distinct id, so the counts accompany it until the client sends both.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np

from evershard.arrays import CountedIds

#: Arrays ``uint64[n, 2]`` of ids and their counts. An id may be in several rows.
Counts = tuple[np.ndarray, ...]
_COUNT_MAX = (1 << 32) - 1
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
    if not _counts_repeats(table):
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


def with_counts(ids: Any, counts: Counts) -> Any:
    """The distinct ids of a gradient, for its push. An id that was not looked up counts once."""
    if not counts:
        return ids
    if len(counts) == 1 and np.array_equal(counts[0][:, 0], ids):
        times = counts[0][:, 1]
    else:
        pairs = _merged((*counts, np.stack([ids, np.zeros_like(ids)], 1)))
        times = pairs[np.searchsorted(pairs[:, 0], ids), 1]
    counted = ids.view(CountedIds)
    counted.times = np.clip(times, 1, _COUNT_MAX).astype(np.uint32)
    return counted


def _counts_repeats(table: Any) -> bool:
    layout = table.cluster._catalog.get(table.name).layout
    # The rules of a table that was opened by name are unknown.
    if not layout:
        return True
    admission, eviction = layout[2:4]
    return bool((eviction is not None and eviction.max_rows) or (admission is not None and admission.filter_freq > 1))
