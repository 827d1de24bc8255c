"""Reads of many rows that leave their weights on the servers."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Literal

import numpy as np
from numpy.typing import NDArray

from evershard._evershard import _scan_usage, _summarize
from evershard._step import residents
from evershard.table import Table

Statistic = Literal["sum", "squares", "amin", "amax"]


def of_rows(table: Table, ids: NDArray[np.uint64], statistic: Statistic, by_row: bool) -> NDArray[np.float64] | None:
    """A value for each id, or a row of values for each of some parts of the ids. None if the servers cannot tell."""
    cluster = table.cluster
    native = cluster._settled()
    if (resident := residents.holding(cluster, table.name)) is not None:
        resident.commit_if_possible()
    if residents.serving(cluster, table.name) is not None or table.name in cluster._catalog.trailing_rows:
        return None
    values = _summarize(table._in(cluster, native), ids, statistic, by_row)
    return values if values is None or by_row else values.reshape(-1, table.dim)


def usage(table: Table) -> Iterator[tuple[NDArray[np.uint64], NDArray[np.int64], NDArray[np.int64]]]:
    """Pieces of the ids that have a row, with their updates and last steps. A step is 0 unless the rules record it."""
    residents.commit(table.cluster, table.name, "a scan")
    pieces = _scan_usage(table._in(table.cluster, table.cluster._settled()))
    while (piece := pieces.next_piece_with_usage()) is not None:
        (ids, _), counts = piece
        yield ids, counts[0::3], counts[2::3]
