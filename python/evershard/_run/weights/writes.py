"""Makes a script's writes to the ``weight`` of a table part of the run's steps.

A restart repeats the code since the last commit, so the tables must then have exactly the writes before that commit:

* Between ``optimizer.step()`` and the tick, a write goes to the resident rows, and is committed with them.
* Where those lack the table, as in a stepwise run, that write *trails*. It stays in this process, and reaches the
  table once the step has (stored/trailing_writes.py).
* Earlier in a batch, a write to a resident table *leads*. It stays in this process, so the last boundary can still be
  committed, and the next step applies it before its gradients. It trails if a tick comes first.
* Any other write reaches the table at once, and a restart undoes it (stored/journal.py). So does a leading one at the
  end of its loop, or when a call needs it on the servers.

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
from evershard._step.resident import REMEDY, Resident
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
    """Those that lead or follow the open step's update. All ranks have the same, and call `assign_now` together."""

    def __init__(self, job: Membership, optimizer: Optimizer, assign_now: Callable[[Table, TrailingRows], None]):
        self._job = job
        self._optimizer = optimizer
        self._assign_now = assign_now
        self._shown = job.cluster._catalog.trailing_rows
        self._tables: dict[str, Table] = {}
        self._stored: Stored | None = None

    @property
    def rows(self) -> dict[str, TrailingRows]:
        return {name: self._shown[name] for name in self._tables}

    @property
    def _resident(self) -> Resident | None:
        return None if self._job.worker is None else step_of(self._job.worker).resident

    def add(self, table: Table, written: TrailingRows) -> None:
        """Follows ``optimizer.step()``."""
        resident = self._resident
        if resident is not None and table.name not in self._tables and resident.can_assign(table.name):
            resident.assign(table.name, written.ids, np.ascontiguousarray(written.rows))
        else:
            self._show(table, written)

    def add_early(self, table: Table, written: TrailingRows, may_lead: bool) -> None:
        """Precedes it. The write leads if all ranks allow that."""
        resident, ranks = self._resident, self._optimizer.table_ranks()
        may_lead = may_lead and resident is not None and table.name in resident.tables
        if resident is not None and (may_lead if ranks is None else ranks.on_all(may_lead)):
            self._show(table, written)
            resident.leading = self
        else:
            self.store()
            self._assign_now(table, written)

    def store(self) -> None:
        """Gives the leading writes to the servers. All ranks must call this."""
        if (resident := self._resident) is None or resident.leading is None:
            return
        tables, rows = self._tables, self.rows
        # The journal must read the rows without them.
        self.drop()
        try:
            for name, table in tables.items():
                self._assign_now(table, rows[name])
        except BaseException:
            self._shown.update(rows)
            self._tables = tables
            resident.leading = self
            raise

    def store_for(self, purpose: str) -> None:
        """For a call that one rank may make alone."""
        if self._job.size > 1:
            raise RuntimeError(
                f"{purpose} needs a commit, which several ranks with resident rows cannot make between a write to a "
                f"weight and the end of that step: do that before the write, {REMEDY}"
            )
        self.store()

    def record(self) -> None:
        """Precedes the tick."""
        job = self._job
        self._end_lead()
        if self._tables and not job.rank:
            clock = step_of(job.join()).open_clock + 1
            with job.writing():
                self._stored = trailing_writes.record(job.cluster, job.name, job.join().epoch, clock, self.rows)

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
        self._end_lead()

    def _show(self, table: Table, written: TrailingRows) -> None:
        earlier = self._shown.get(table.name)
        self._shown[table.name] = written if earlier is None else TrailingRows.merged([written, earlier])
        self._tables[table.name] = table

    def _end_lead(self) -> None:
        if (resident := self._resident) is not None:
            resident.leading = None
