"""Makes a script's writes to the ``weight`` of a table part of the run's steps.

A restart repeats the code since the last commit, so the tables must then have exactly the writes before that commit:

* Between ``optimizer.step()`` and the tick, a write goes to the resident rows, and is committed with them.
* Where those lack the table, as in a stepwise run, that write *trails*. It stays in this process, and reaches the
  table once the step has (stored/trailing_writes.py).
* Any other write reaches the table at once, and a restart undoes it (stored/journal.py).

All ranks make each write together. They may write different rows, and the lowest rank decides a row that several write.
"""

from __future__ import annotations

import pickle
from collections.abc import Callable

import numpy as np
import torch

from evershard._local_state.table import Stored
from evershard._run.stored import trailing_writes
from evershard._run.stored.membership import Membership
from evershard._torch.optim import Optimizer
from evershard._torch.tables import upload
from evershard._trailing_rows import TrailingRows
from evershard.errors import NonFiniteGradient
from evershard.job import step_of
from evershard.table import Table

_F16_MAX = float(np.finfo(np.float16).max)


def of_all_ranks(optimizer: Optimizer, table: Table, ids: np.ndarray, rows: torch.Tensor) -> TrailingRows:
    """The rows that the ranks write together, as the table will store them. All ranks raise if it would refuse them."""
    parts = [(ids, rows.detach().cpu().float().numpy())]
    if (ranks := optimizer.table_ranks()) is not None:
        gathered = ranks.bytes_of_all(pickle.dumps((table.name, *parts[0])) if len(ids) else b"")
        written = [pickle.loads(data) for data in gathered if data]
        if not ranks.on_all(all(name == table.name for name, _, _ in written)):
            raise RuntimeError("the ranks write to different tables at once: make the same writes on all of them")
        parts = [(own, values) for _, own, values in written] or parts
    merged = TrailingRows.merged(parts)
    if not np.isfinite(merged.rows).all():
        raise NonFiniteGradient(f"a write to table {table.name!r} has NaN or an infinity, so no rank has made it")
    values = merged.rows.clip(-_F16_MAX, _F16_MAX) if table.dtype == "f16" else merged.rows
    return merged._replace(rows=upload.as_stored(table, torch.from_numpy(values)))


def once(optimizer: Optimizer, action: Callable[[], None]) -> None:
    """Runs it on the first rank, while no other one reads rows."""
    ranks = optimizer.table_ranks()
    return action() if ranks is None else ranks.once(action)


class StepWrites:
    """Those that follow the open step's update. All ranks have the same."""

    def __init__(self, job: Membership, optimizer: Optimizer):
        self._job = job
        self._optimizer = optimizer
        self._shown = job.cluster._catalog.trailing_rows
        self._tables: dict[str, Table] = {}
        self._stored: Stored | None = None

    def add(self, table: Table, written: TrailingRows) -> None:
        earlier = self._shown.get(table.name)
        resident = step_of(self._job.join()).resident
        if resident is not None and earlier is None and resident.can_assign(table.name):
            resident.assign(table.name, written.ids, np.ascontiguousarray(written.rows))
            return
        self._shown[table.name] = written if earlier is None else TrailingRows.merged([written, earlier])
        self._tables[table.name] = table

    def record(self) -> None:
        """Precedes the tick."""
        job = self._job
        if self._tables and not job.rank:
            written = {name: self._shown[name] for name in self._tables}
            clock = step_of(job.join()).open_clock + 1
            with job.writing():
                self._stored = trailing_writes.record(job.cluster, job.name, job.join().epoch, clock, written)

    def complete(self) -> None:
        """Follows the tick."""
        if not self._tables:
            return
        job = self._job
        written = {table: self._shown[name] for name, table in self._tables.items()}

        def assign() -> None:
            assert self._stored is not None
            with job.writing():
                trailing_writes.complete(job.cluster, job.name, job.join().epoch, self._stored, written)

        step_of(job.join()).drain()
        once(self._optimizer, assign)
        self.drop()

    def drop(self) -> None:
        for name in self._tables:
            del self._shown[name]
        self._tables, self._stored = {}, None
