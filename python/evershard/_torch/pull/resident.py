"""Serves the lookups of a pipeline from resident rows, and has the rows of its next batches loaded early."""

from __future__ import annotations

import collections
from collections.abc import Iterable, Sequence

import numpy as np

from evershard._evershard import TableHandle
from evershard._step import residents
from evershard._step.resident import Resident
from evershard._torch.device import Distinct
from evershard._torch.pull.early import Part
from evershard._torch.pull.prediction import Key, ids_in
from evershard.arrays import as_ids
from evershard.cluster import Cluster
from evershard.table import Table
from evershard.timing import Span


def read(cluster: Cluster, parts: Sequence[Part], is_training: bool) -> dict[int, np.ndarray]:
    """The rows of the parts that lack them and have resident tables, by position.

    Unless it `is_training`, it leaves out what the servers can answer, so that an evaluation does not fill the cache.
    """
    find = residents.holding if is_training else residents.serving
    wanted: dict[Resident, dict[int, np.ndarray]] = collections.defaultdict(dict)
    for at, (table, ids, found) in enumerate(parts):
        if ids is not None and (found is None or found.rows is None) and (resident := find(cluster, table.name)):
            wanted[resident][at] = ids
    rows: dict[int, np.ndarray] = {}
    for resident, own in wanted.items():
        native = cluster._unsettled()
        with Span("pull"):
            flat = resident.lookup([(parts[at][0]._in(cluster, native), as_ids(ids)[0]) for at, ids in own.items()])
        rows.update({at: one.reshape(*own[at].shape, parts[at][0].dim) for at, one in zip(own, flat)})
    return rows


def has_all(keys: Iterable[Key]) -> bool:
    return all(residents.holding(module.table.cluster, module.table.name) for module, _ in keys)


def prefetch_keys(keys: Sequence[Key]) -> None:
    """Starts loading the rows of these lookups, if their tables are resident."""
    by_table: dict[Table, list[np.ndarray]] = collections.defaultdict(list)
    for key in keys:
        by_table[key[0].table].append(ids_in(key))
    by_run: dict[Resident, list[tuple[TableHandle, np.ndarray]]] = collections.defaultdict(list)
    for table, parts in by_table.items():
        if (resident := residents.holding(table.cluster, table.name)) is not None:
            handle = table._in(table.cluster, table.cluster._unsettled())
            by_run[resident].append((handle, np.concatenate(parts).view(np.uint64)))
    for resident, items in by_run.items():
        resident.prefetch(items)


def prefetch(cluster: Cluster, lookups: list[Distinct]) -> list[Distinct]:
    """Starts loading the rows of resident tables. Returns the other lookups."""
    by_run: dict[Resident | None, list[Distinct]] = collections.defaultdict(list)
    for found in lookups:
        by_run[residents.holding(cluster, found.table.name)].append(found)
    native = cluster._unsettled()
    for resident, own in by_run.items():
        if resident is not None:
            resident.prefetch([(found.table._in(cluster, native), found.ids) for found in own])
    return by_run[None]
