"""Records on the cluster the rows that a script has written between ``optimizer.step()`` and the commit.

A restart from that commit does not repeat those writes, but the tables can take them only after it. So the first rank
stores them before the tick, and assigns them afterwards. If it dies in between, the next start does that.
A checkpoint of that clock waits for them while the rank is alive.
"""

from __future__ import annotations

import secrets
from collections.abc import Mapping

import numpy as np

from evershard import _forgotten
from evershard._local_state.snapshot import pack, unpack
from evershard._local_state.table import ATTACHED, Note, StateTable, Stored
from evershard._run.stored.lineage import Lineage
from evershard._torch.tables import upload
from evershard._trailing_rows import TrailingRows
from evershard.cluster import Cluster
from evershard.errors import LocalStateLost
from evershard.table import Table


def record(cluster: Cluster, name: str, epoch: int, clock: int, written: Mapping[str, TrailingRows]) -> Stored:
    """Precedes the tick that reaches `clock`. `written` is by table, and `epoch` is that of the first rank."""
    table = StateTable(cluster, name)
    data = {key: (ids.view(np.int64), rows, _forgotten.mark(cluster, key)) for key, (ids, rows) in written.items()}
    stored = table.put(ATTACHED, secrets.token_hex(4), clock, pack(data))
    table.write(Note.TRAILING_WRITES, {"rows": stored})
    cluster._unsettled().mark_writes(name, epoch, clock)
    return stored


def complete(cluster: Cluster, name: str, epoch: int, stored: Stored, written: Mapping[Table, TrailingRows]) -> None:
    """Follows that tick."""
    for table, (ids, rows) in written.items():
        for chunk in upload.chunks(*rows.shape):
            table.assign(ids[chunk], rows[chunk])
    state = StateTable(cluster, name)
    state.write(Note.TRAILING_WRITES, {})
    cluster._unsettled().mark_writes(name, epoch, 0)
    state.remove(ATTACHED, stored)


def recover(cluster: Cluster, name: str, epoch: int, clock: int) -> None:
    """Follows a join. It drops the record of a tick that has failed."""
    if (stored := _recorded(cluster, name)) is not None:
        cluster._unsettled().mark_writes(name, epoch, clock)
        written = _read(cluster, name, stored, has_tables=True) if stored.clock == clock else {}
        complete(cluster, name, epoch, stored, {cluster.table(key): rows for key, rows in written.items()})


def pending(cluster: Cluster, name: str, clock: int) -> dict[str, TrailingRows]:
    """By table: the rows that belong to this clock, and that the tables may lack. `cluster` has none of them."""
    stored = _recorded(cluster, name)
    return {} if stored is None or stored.clock != clock else _read(cluster, name, stored, has_tables=False)


def _recorded(cluster: Cluster, name: str) -> Stored | None:
    note = StateTable(cluster, name).read(Note.TRAILING_WRITES)
    return Stored(*note["rows"]) if note else None


def _read(cluster: Cluster, name: str, stored: Stored, has_tables: bool) -> dict[str, TrailingRows]:
    data = StateTable(cluster, name).get(ATTACHED, stored)
    if data is None:
        raise LocalStateLost(f"the writes of the last step of run {name!r} are missing: restore a checkpoint")
    # A fork has the record of its source, and must not write to that run's tables.
    lineage = Lineage(cluster, name)
    written = {}
    for key, (ids, rows, mark) in unpack(data).items():
        table = lineage.present_name(key)
        forgotten = _forgotten.since(cluster, table if has_tables else _forgotten.ANY_TABLE, mark)
        stays = ~np.isin(ids.view(np.uint64), forgotten)
        written[table] = TrailingRows(ids.view(np.uint64)[stays], rows[stays])
    return written
