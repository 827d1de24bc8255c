"""This process's copy of which rows a table has, and of how many steps have trained each.

The table is the only stored record, so a restart finds the same numbers by a scan. The copy then follows this process's
steps and writes, and asks the table what its rules have admitted or expired. After any other change, it scans again.
"""

from __future__ import annotations

import heapq
import itertools

import numpy as np

from evershard import _many_tables, _summaries
from evershard._items import Items
from evershard._torch.tables.counted_set import CountedSet
from evershard.table import Table

#: Covers the ways in which the job's clock and the table's step may be counted.
_STEP_MARGIN = 2
#: Rules that depend on timing evict rows unseen. A scan drops those once the copy has grown by this and its own size.
_GROWTH_MIN = 4096


class Census:
    """That of one table. A row's stamp is at most the table's step at its last write."""

    def __init__(self, table: Table, items: Items):
        self.table, self._items = table, items
        catalog = table.cluster._catalog
        layout = catalog.get(table.name).layout
        self._layout, self._changes = layout, catalog.changes[table.name]
        #: The rules of a table that was opened by name are unknown.
        self._is_lost = not layout
        admission, eviction = layout[2:4] if layout else (None, None)
        self._has_admission = admission is not None
        self._has_rules = admission is not None or eviction is not None
        self._lifetime: int = 0 if eviction is None else eviction.steps_to_live or 0
        ids, counts, stamps = self._scan()
        self._rows = CountedSet(ids, counts, stamps)
        self._size_max = np.inf if eviction is None else 2 * len(ids) + _GROWTH_MIN
        self._step = int(stamps.max(initial=0))
        #: The job's clock at the last call of `rows`.
        self._clock = -1
        #: The ids of the last step, until the table has shown which of them it has admitted.
        self._trained: np.ndarray | None = None
        #: A heap of the ids that got each stamp.
        self._ageing: list[tuple[int, int, np.ndarray]] = []
        self._serials = itertools.count()
        if self._lifetime:
            order = np.argsort(stamps)
            distinct, starts = np.unique(stamps[order], return_index=True)
            for stamp, some in zip(distinct.tolist(), np.split(ids[order], starts[1:])):
                self._note_age(some, stamp)

    def is_current(self, table: Table) -> bool:
        catalog = table.cluster._catalog
        is_same = table is self.table and catalog.get(table.name).layout == self._layout
        is_followed = not self._is_lost and catalog.changes[table.name] == self._changes
        return is_same and is_followed and len(self._rows) <= self._size_max

    def note_step(self, ids: np.ndarray | None, clock: int) -> None:
        """Follows a step with a gradient for these distinct ids. None if it may have trained others too."""
        # It would be unknown which of two steps has admitted a row, and whether a row had expired before this one.
        self._is_lost |= ids is None or self._trained is not None or (self._lifetime > 0 and clock != self._clock)
        if self._is_lost or ids is None:
            return
        ids = ids[self._are_items(ids)]
        self._step = max(self._step, clock - _STEP_MARGIN) if len(ids) else self._step
        if self._has_rules:
            self._trained = ids
        else:
            self._rows.add(ids, 1, 0)

    def note_write(self, ids: np.ndarray, clock: int) -> None:
        """Follows a run's write to these distinct ids, which has counted as one change."""
        self._changes += 1
        ids = ids[self._are_items(ids)]
        if self._trained is not None and self._has_admission:
            # The write hides whether the step has admitted a row.
            self._is_lost |= not self._rows.get(np.intersect1d(ids, self._trained))[0].all()
        if self._lifetime and not self._is_lost:
            # The write may bring back a row that has just expired.
            is_known, _, stamps = self._rows.get(ids)
            old = ids[is_known & (stamps <= clock - self._lifetime + _STEP_MARGIN)]
            self._is_lost |= not np.isin(old, ids[:0] if self._trained is None else self._trained).all()
        if not self._is_lost:
            self._add(ids, 0)

    def rows(self, clock: int) -> CountedSet:
        """Those of the table, which has all steps before the job's `clock`."""
        trained, self._trained = self._trained, None
        # An error leaves the copy incomplete.
        was_lost, self._is_lost = self._is_lost, True
        if trained is not None:
            is_known, _, _ = self._rows.get(trained)
            is_known[~is_known] = self._exist(trained[~is_known])
            self._add(trained[is_known], 1)
        self._expire(clock)
        self._is_lost, self._clock = was_lost, clock
        return self._rows

    def _add(self, ids: np.ndarray, count: int) -> None:
        self._rows.add(ids, count, self._step)
        self._note_age(ids, self._step)

    def _note_age(self, ids: np.ndarray, stamp: int) -> None:
        if self._lifetime and len(ids):
            heapq.heappush(self._ageing, (stamp, next(self._serials), ids))

    def _expire(self, clock: int) -> None:
        """Asks for the rows that are old enough, until each is gone or was written again."""
        old = []
        while self._ageing and self._ageing[0][0] <= clock - self._lifetime + _STEP_MARGIN:
            stamp, _, ids = heapq.heappop(self._ageing)
            is_known, _, stamps = self._rows.get(ids)
            old.append((stamp, ids[is_known & (stamps == stamp)]))
        if old:
            asked = np.unique(np.concatenate([ids for _, ids in old]))
            self._rows.remove(asked[~self._exist(asked)])
        for stamp, ids in old:
            self._note_age(ids, stamp)

    def _exist(self, ids: np.ndarray) -> np.ndarray:
        return _many_tables.existing([(self.table, ids)])[0] if len(ids) else np.zeros(0, bool)

    def _are_items(self, ids: np.ndarray) -> np.ndarray:
        size = self._items.size
        return ~np.isin(ids, self._items.excluded) & (size is None or ids < size)

    def _scan(self) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        parts = [(np.empty(0, np.uint64), np.empty(0, np.int64), np.empty(0, np.int64))]
        for ids, counts, stamps in _summaries.usage(self.table):
            is_item = self._are_items(ids)
            parts.append((ids[is_item], counts[is_item], stamps[is_item]))
        ids, counts, stamps = map(np.concatenate, zip(*parts))
        return ids, counts, stamps
