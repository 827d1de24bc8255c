"""Copies a table into a *draft* with another definition, which then takes the table's name at a worker's tick.

This is private to the package.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

import numpy as np

from evershard import _evershard
from evershard._step import residents
from evershard.job import Worker, step_of
from evershard.table import Table

#: Takes ids and their rows, and returns the new rows.
RowFunction = Callable[[np.ndarray, np.ndarray], np.ndarray]
#: Of the new rows in one call of the function.
_PIECE_BYTES = 1 << 20


def draft_name(name: str) -> str:
    """The name of the table that will take this one."""
    return _evershard._draft_name(name)


def copy_rows(
    source: Table, target: Table, function: RowFunction | None = None, *, with_state: bool = True, step: int = 0
) -> None:
    """Copies the rows and admission counts of the ids that `target` lacks, with their frequencies and ages.

    Args:
        function: gives the new weights, piece by piece. It is required if the widths differ.
        with_state: copies the optimizer's state too, if the width and the kind of optimizer are the same.
        step: the rows' last step, if only the rules of `target` count steps.
    """
    residents.commit(source.cluster, source.name, "a copy of a table")
    native = source.cluster._settled()
    old = source._in(source.cluster, native)
    new = target._in(source.cluster, native)
    if function is None:
        _evershard._copy_rows(old, new, with_state, step)
        return
    count = max(1, _PIECE_BYTES // (4 * target.dim))
    after = None
    for all_ids, all_rows in source.scan():
        for start in range(0, len(all_ids), count):
            # The function may change its arguments.
            ids = all_ids[start : start + count].astype(np.uint64)
            rows = function(all_ids[start : start + count], all_rows[start : start + count])
            rows = np.ascontiguousarray(rows, np.float32)
            if rows.shape != (len(ids), target.dim):
                raise ValueError(
                    f"the function for table {source.name!r} has returned the shape {rows.shape} for {len(ids)} rows: "
                    f"return {(len(ids), target.dim)}"
                )
            _evershard._copy_rows(old, new, with_state, step, (after, ids, rows.reshape(-1)))
            after = int(ids[-1])
    _evershard._copy_rows(old, new, with_state, step, (after, np.empty(0, np.uint64), np.empty(0, np.float32)))


def replace_at_next_tick(worker: Worker, names: Iterable[str], dropped: Iterable[str]) -> None:
    """Makes that tick give each of `names` to its draft, and drop the tables that had them and those in `dropped`."""
    step_of(worker).handle.local_states().replace_at_tick(worker.clock, [*names], [*dropped])


def await_replacement(worker: Worker) -> None:
    """Follows that tick, on every rank. Afterwards the names lead to the new tables."""
    step_of(worker).handle.local_states().await_replacement()
