"""Calls on many tables of one cluster at once. They share round trips, messages and log syncs."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from typing import cast

import numpy as np
from numpy.typing import ArrayLike, NDArray

from evershard._step import residents
from evershard.arrays import as_ids
from evershard.catalog import SCHEDULED, Definition
from evershard.cluster import Cluster, native_definition
from evershard.table import Table

#: Rows, and which of them exist.
Pulled = tuple[NDArray[np.float32], NDArray[np.bool_]]


def find(cluster: Cluster, names: Sequence[str]) -> list[Table | None]:
    """As ``cluster.table`` for each name, with None where that would raise."""
    native = cluster._connection()
    handles = native.tables(names) if names else []
    return [None if handle is None else Table(cluster, handle, native) for handle in handles]


def create(cluster: Cluster, tables: Sequence[tuple[str, Definition]], id_type: int) -> list[Table | None]:
    """Creates or finds tables with exactly these definitions. Their numbers may have another order.

    One that the servers refuse is None. ``cluster.create_table`` then accepts a scheduled rate, or raises the reason.
    """
    native = cluster._connection()
    handles = native.create_tables([native_definition(name, definition, id_type) for name, definition in tables])
    for (name, definition), handle in zip(tables, handles):
        if handle is not None:
            cluster._catalog.add(name, definition)
    return [None if handle is None else Table(cluster, handle, native) for handle in handles]


@contextlib.contextmanager
def looking_up(cluster: Cluster, refused: Sequence[str]) -> Iterator[None]:
    """Surrounds ``cluster.create_table`` for each of the tables that `create` has left, and serves its lookups."""
    names = [SCHEDULED, *refused] if refused else []
    cluster._catalog.looked_up = dict(zip(names, find(cluster, names)))
    try:
        yield
    finally:
        cluster._catalog.looked_up = {}


def existing(requests: Sequence[tuple[Table, ArrayLike]]) -> list[NDArray[np.bool_]]:
    """For each table and its flat ids, which of these rows exist."""
    return [exists for _, exists in pull_with_exists(requests)]


def pull_with_exists(requests: Sequence[tuple[Table, ArrayLike]]) -> list[Pulled]:
    """As ``Table.pull`` with ``return_exists``, for each table and its flat ids."""
    if not requests:
        return []
    cluster = requests[0][0].cluster
    native = cluster._settled()
    if cluster._catalog.trailing_rows or any(residents.serving(cluster, table.name) for table, _ in requests):
        return [cast(Pulled, table.pull(ids, return_exists=True)) for table, ids in requests]
    pulled = native.pull_with_exists([(table._in(cluster, native), as_ids(ids)[0]) for table, ids in requests])
    return [(rows.reshape(-1, table.dim), exists) for (table, _), (rows, exists) in zip(requests, pulled)]


def assign(items: Sequence[tuple[Table, ArrayLike, ArrayLike]]) -> None:
    """As ``Table.assign`` for each table, which may occur once. After an error, any of the rows may have been set."""
    if items:
        for table, _, _ in items:
            residents.release(table.cluster, table.name, "a write to a table")
        native = items[0][0].cluster._settled()
        native.assign_many([(table._fenced(native), *table._checked(ids, rows)) for table, ids, rows in items])
