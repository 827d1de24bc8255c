"""Keeps a loaded state from bringing back the rows of ids that were forgotten after it was saved."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import TypeAlias

import numpy as np
import torch

from evershard import _forgotten
from evershard._torch.tables.keyed_rows import KeyedRows
from evershard.table import Table

Weight: TypeAlias = torch.Tensor | KeyedRows


@contextlib.contextmanager
def spared(table: Table, weight: Weight | None, mark: object) -> Iterator[Weight | None]:
    """Surrounds a load. It yields the state's rows, but the table's own for the ids forgotten since `mark`."""
    if weight is None:
        yield None
        return
    before = _forgotten.mark(table.cluster, table.name)
    ids = _forgotten.since(table.cluster, table.name, mark)
    yield _with_present_rows(table, weight, ids)
    # The load may have overtaken a removal.
    if len(late := np.setdiff1d(_forgotten.since(table.cluster, table.name, before), ids)):
        table.remove(late)


def _with_present_rows(table: Table, weight: Weight, ids: np.ndarray) -> Weight:
    if not len(ids):
        return weight
    if isinstance(weight, KeyedRows):
        rows, exists = table.pull(ids, return_exists=True)
        stays = ~np.isin(weight.ids, ids)
        all_ids = np.concatenate([weight.ids[stays], ids[exists]])
        return KeyedRows(all_ids, np.concatenate([weight.rows[stays], rows[exists]]))
    ids = ids[ids < len(weight)]
    changed = weight.detach().to("cpu", torch.float32, copy=True)
    changed[ids.astype(np.int64)] = torch.from_numpy(table.pull(ids))
    return changed
