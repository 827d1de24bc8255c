"""A set of ids with a count each, from which a draw takes no longer in a large set.

The ids lie in buckets, by the first bits of their hashes. A draw lays them out in the order of those hashes. So its
result depends only on the ids and their counts, and not on the buckets' number or on the order in which ids have come.
"""

from __future__ import annotations

import numpy as np

#: The mean number of ids in a bucket stays below this.
_LOAD_MAX = 32
_COUNT_MAX = np.iinfo(np.uint32).max


class CountedSet:
    """Ids are ``uint64``. Each also has a *stamp*, which only the caller interprets."""

    def __init__(self, ids: np.ndarray, counts: np.ndarray, stamps: np.ndarray):
        self._build(ids, counts, stamps)

    def __len__(self) -> int:
        return self._size

    @property
    def total(self) -> int:
        """Of all counts."""
        return int(self._totals.sum())

    def get(self, ids: np.ndarray) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """Whether each id is in the set, its count, and its stamp. The last two are 0 for other ids."""
        _, places, is_known = self._find(ids)
        return is_known, self._counts.take(places) * is_known, self._stamps.take(places) * is_known

    def counts_of(self, ids: np.ndarray) -> np.ndarray:
        """As `get`, for only the counts."""
        _, places, is_known = self._find(ids)
        return np.asarray(self._counts.take(places) * is_known)

    def add(self, ids: np.ndarray, count: int, stamp: int) -> None:
        """Adds to the counts of distinct ids, which may be new. Like the servers' counts, they stop at a limit."""
        buckets, places, is_known = self._find(ids)
        places = places[is_known]
        counts = self._counts.take(places)
        added = np.minimum(count, _COUNT_MAX - counts).astype(np.uint32)
        self._counts.put(places, counts + added)
        self._stamps.put(places, stamp)
        np.add.at(self._totals, buckets[is_known], added.astype(np.int64))
        if len(new := ids[~is_known]):
            self._insert(new, np.full(len(new), count), np.full(len(new), stamp))
        if self._size > _LOAD_MAX * len(self._fills):
            is_used = np.arange(self._ids.shape[1]) < self._fills[:, None]
            self._build(self._ids[is_used], self._counts[is_used], self._stamps[is_used])

    def remove(self, ids: np.ndarray) -> None:
        """They are distinct, and need not be in the set."""
        buckets, found, is_known = self._find(ids)
        changed, places = np.unique(buckets[is_known], return_inverse=True)
        is_kept = np.arange(self._ids.shape[1]) < self._fills[changed, None]
        is_kept[places, found[is_known] % self._ids.shape[1]] = False
        self._totals[changed] = (self._counts[changed] * is_kept).sum(1, np.int64)
        self._fills[changed] = is_kept.sum(1)
        order = np.argsort(~is_kept, 1, kind="stable")
        for array in (self._ids, self._counts, self._stamps):
            array[changed] = np.take_along_axis(array[changed], order, 1)
        self._size -= len(places)

    def at(self, positions: np.ndarray, is_counted: bool) -> np.ndarray:
        """The id at each position of a line that has every id once, or with `is_counted` as often as its count."""
        lengths = self._totals if is_counted else self._fills
        ends = np.cumsum(lengths)
        buckets = np.searchsorted(ends, positions, "right")
        ids = self._ids.take(buckets, 0)
        order = np.argsort(_hashes(ids), 1)
        shares = order < self._fills[buckets, None]
        if is_counted:
            shares = shares * np.take_along_axis(self._counts[buckets], order, 1)
        places = (shares.cumsum(1, np.int64) <= (positions - ends[buckets] + lengths[buckets])[:, None]).sum(1)
        rows = np.arange(len(ids))
        return np.asarray(ids[rows, order[rows, places]])

    def _build(self, ids: np.ndarray, counts: np.ndarray, stamps: np.ndarray) -> None:
        self._bits = max((len(ids) * 3 // (2 * _LOAD_MAX)).bit_length(), 1)
        shape = (1 << self._bits, 1)
        #: A bucket uses its first slots.
        self._fills, self._totals = np.zeros(shape[0], np.int64), np.zeros(shape[0], np.int64)
        self._ids, self._counts, self._stamps = (np.zeros(shape, one) for one in (np.uint64, np.uint32, np.int64))
        self._size = 0
        self._insert(ids, counts, stamps)

    def _buckets_of(self, ids: np.ndarray) -> np.ndarray:
        return (_hashes(ids) >> np.uint64(64 - self._bits)).astype(np.intp)

    def _find(self, ids: np.ndarray) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """Each id's bucket, its place in the flattened arrays, and whether it is there."""
        buckets = self._buckets_of(ids)
        # A slot that is not used may have any id, but follows those that are.
        slots = (self._ids.take(buckets, 0) == ids[:, None]).argmax(1)
        places = buckets * self._ids.shape[1] + slots
        return buckets, places, (self._ids.take(places) == ids) & (slots < self._fills.take(buckets))

    def _insert(self, ids: np.ndarray, counts: np.ndarray, stamps: np.ndarray) -> None:
        buckets = self._buckets_of(ids)
        order = np.argsort(buckets)
        buckets = buckets[order]
        slots = self._fills[buckets] + np.arange(len(ids)) - np.searchsorted(buckets, buckets)
        if (missing := int(slots.max(initial=0)) + 1 - self._ids.shape[1]) > 0:
            wider = (np.pad(one, [(0, 0), (0, missing + 4)]) for one in (self._ids, self._counts, self._stamps))
            self._ids, self._counts, self._stamps = wider
        for array, values in ((self._ids, ids), (self._counts, counts), (self._stamps, stamps)):
            array[buckets, slots] = values[order]
        np.add.at(self._fills, buckets, 1)
        np.add.at(self._totals, buckets, counts[order].astype(np.int64))
        self._size += len(ids)


def _hashes(ids: np.ndarray) -> np.ndarray:
    """Distinct ids have distinct ones. A restart draws the same ids only while this function stays as it is."""
    mixed = ids * np.uint64(0x9E3779B97F4A7C15)
    mixed ^= mixed >> np.uint64(32)
    return mixed * np.uint64(0xD6E8FEB86659FD93)
