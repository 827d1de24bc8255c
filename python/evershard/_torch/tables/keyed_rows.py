"""All rows of a table with their ids, as a checkpoint or the state of a materialized unbounded embedding has them."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import NamedTuple

import numpy as np
import torch

from evershard._torch.tables import upload
from evershard.table import Table

#: The keys of a materialized unbounded embedding's state, after the module's prefix.
KEYS = ("ids", "rows")
#: Its ``rows`` end with one row of zeros for unknown ids, and one for the padding.
EXTRA_ROWS = 2


class KeyedRows(NamedTuple):
    """``rows[i]`` belongs to ``ids[i]``. The ids are distinct ``uint64``, and the rows ``float32``."""

    ids: np.ndarray
    rows: np.ndarray

    def pieces(self) -> Iterator[tuple[np.ndarray, np.ndarray]]:
        for chunk in upload.chunks(*self.rows.shape):
            yield self.ids[chunk], self.rows[chunk]


def entries(state: Mapping[str, object], prefix: str, dim: int) -> tuple[torch.Tensor, torch.Tensor] | None:
    """The checked ``ids`` and ``rows`` of a materialized unbounded embedding. None unless the state has both."""
    ids = state.get(prefix + "ids")
    rows = state.get(prefix + "rows")
    if not isinstance(ids, torch.Tensor) or not isinstance(rows, torch.Tensor):
        return None
    if ids.dtype != torch.int64 or ids.dim() != 1 or not (ids[1:] > ids[:-1]).all():
        raise RuntimeError(
            f"{prefix}ids must be distinct int64 ids in ascending order, as materialize() returns them: do not cast, "
            "average or reorder this entry"
        )
    shape = (len(ids) + EXTRA_ROWS, dim)
    if tuple(rows.shape) != shape:
        raise RuntimeError(
            f"size mismatch for {prefix}rows: the state has {tuple(rows.shape)}, but its {len(ids)} ids need {shape}"
        )
    return ids, rows


def in_state(state: Mapping[str, object], prefix: str, dim: int) -> KeyedRows | None:
    """As `entries`, for a table."""
    found = entries(state, prefix, dim)
    if found is None:
        return None
    ids, rows = found
    return KeyedRows(ids.cpu().numpy().view(np.uint64), rows.detach()[: len(ids)].cpu().float().numpy())


def matches(table: Table, wanted: KeyedRows) -> bool:
    """Whether the table has these rows and no others."""
    return not any(map(len, _differences(table, wanted)))


def replace(table: Table, wanted: KeyedRows, protect: Callable[[Table, np.ndarray], None] | None = None) -> None:
    """Writes the rows that differ, and removes all others. `protect` gets the table and those ids beforehand."""
    changed, added = _differences(table, wanted)
    if protect is not None:
        protect(table, np.concatenate([wanted.ids[changed], added]))
    for chunk in upload.chunks(len(added), table.dim):
        table.remove(added[chunk])
    for chunk in upload.chunks(len(changed), table.dim):
        table.assign(wanted.ids[changed[chunk]], wanted.rows[changed[chunk]])


def _differences(table: Table, wanted: KeyedRows) -> tuple[np.ndarray, np.ndarray]:
    """The positions of the wanted rows that the table lacks or has changed, and the ids that only the table has."""
    differs = np.zeros(len(wanted.ids), bool)
    for chunk in upload.chunks(len(differs), table.dim):
        rows, exists = table.pull(np.array(wanted.ids[chunk]), return_exists=True)
        differs[chunk] = ~exists | (rows != wanted.rows[chunk]).any(1)
    existing = np.concatenate([np.empty(0, np.uint64), *(ids.view(np.uint64) for ids, _ in table.scan())])
    return np.flatnonzero(differs), np.setdiff1d(existing, wanted.ids, assume_unique=True)
