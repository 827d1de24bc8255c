"""Records how many initial rows a table has got, so that one which it lacks later counts as removed.

A run has that number in its description. A table without a record is complete if it has its last row.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence

import numpy as np

from evershard import _many_tables
from evershard.errors import AccessDenied, Exhausted
from evershard.hashing import hash_ids
from evershard.table import Table

#: The table with these records, and with those of layers/restarts.py. Each of its rows has three values.
STARTS = "evershard.starts"
#: A count is stored as two digits of this base, which float32 holds exactly.
_BASE = 1 << 24


def counts_of(tables: Sequence[Table], is_writer: bool) -> list[int]:
    """For tables of one cluster. It is 0 without a record, and for an empty table, which has no rows to keep."""
    records = _many_tables.find(tables[0].cluster, [STARTS])[0] if tables else None
    if records is None:
        return [0] * len(tables)
    counts = _read(records, tables)
    recorded = [(table, [count - 1]) for table, count in zip(tables, counts) if count]
    lacking = [table for (table, _), exists in zip(recorded, _many_tables.existing(recorded)) if not exists[0]]
    if not lacking:
        return counts
    empty = [table for table in lacking if not table.size()]
    if is_writer:
        # This precedes the new upload, so a process that has seen some of its rows now reads no old record.
        record([(table, 0) for table in empty])
    return [0 if table in empty else count for table, count in zip(tables, _read(records, tables))]


def record(counts: Sequence[tuple[Table, int]]) -> None:
    """A token or a quota that forbids the record must not stop training."""
    if counts:
        with contextlib.suppress(AccessDenied, Exhausted):
            records = counts[0][0].cluster.create_table(STARTS, 3)
            records.assign(_ids_of([table for table, _ in counts]), [[*divmod(count, _BASE), 0] for _, count in counts])


def _read(records: Table, tables: Sequence[Table]) -> list[int]:
    return [int(high) * _BASE + int(low) for high, low, _ in records.pull(_ids_of(tables))]


def _ids_of(tables: Sequence[Table]) -> np.ndarray:
    """A table that is created or restored under an old name has a new number."""
    return hash_ids([repr(("rows", table.name, table.number)) for table in tables])
