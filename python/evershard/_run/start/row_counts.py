"""A stage that changes the number of an embedding's rows.

More rows may be new items, so the table keeps its rows and needs no entry in ``migrate=``. Fewer rows lose trained
ones, or mean that ids have changed their meaning, as with other hash buckets. A function gets the whole weights, as for
a local embedding, because a new row may depend on any stored one.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
import torch

from evershard import rewriting
from evershard._run.start.memory import free_memory
from evershard._run.start.migration import Migration
from evershard._torch.tables import upload
from evershard.errors import Conflict
from evershard.table import Table


class RowCounts(NamedTuple):
    """The ``num_embeddings`` of a bounded embedding before and after. They differ."""

    stored: int
    wanted: int

    @classmethod
    def of(cls, stored: int | None, wanted: int | None) -> RowCounts | None:
        return None if stored is None or wanted is None or stored == wanted else cls(stored, wanted)

    def need_draft(self, migration: Migration, key: str) -> bool:
        return self.wanted < self.stored or migration.covers(key)

    def __str__(self) -> str:
        return f"{self.stored} to {self.wanted} rows"


def require_clear_entry(run: str, migration: Migration, key: str, counts: RowCounts) -> None:
    """For a table that only grows. An entry of None may be left from an earlier stage, and would discard all rows."""
    if counts.wanted > counts.stored and migration.function_for(key) is None:
        raise Conflict(
            f"run {run!r} is unchanged, because {key!r} grows from {counts}, and migrate= has None for it: remove that "
            "entry to keep the trained rows, or replace it with `lambda stored, initial: initial` to discard them"
        )


def require_memory(run: str, key: str, counts: RowCounts, source: Table, draft: Table) -> None:
    size = 4 * (counts.stored * source.dim + 2 * counts.wanted * draft.dim)
    if size > (free := free_memory()):
        raise Conflict(
            f"run {run!r} is unchanged, because {key!r} changes from {counts}, so the function of migrate= gets it "
            f"whole. That takes {size} bytes, and {free} are free: add rows without an entry, and write their values "
            "inside a loop. Change the width in a stage of its own"
        )


def fill_dynamic(source: Table, draft: Table, values: np.ndarray, padding: int | None, clock: int) -> None:
    """For a table whose rows come and go. It keeps their counts, and gets no row that still has its initial values."""
    beyond = [np.empty(0, np.uint64)]

    def take(ids: np.ndarray, _: np.ndarray) -> np.ndarray:
        ids = ids.view(np.uint64)
        beyond.append(ids[ids >= len(values)])
        return values[np.minimum(ids, len(values) - 1)]

    rewriting.copy_rows(source, draft, take, with_state=False, step=clock)
    for ids in beyond:
        draft.remove(ids)
    _write_differences(draft, values, padding)


def fill(draft: Table, values: np.ndarray, is_generated: bool) -> None:
    """For any other table."""
    if is_generated:
        return _write_differences(draft, values, None)
    for chunk in upload.chunks(*values.shape):
        draft.assign(np.r_[chunk], values[chunk])


def _write_differences(draft: Table, values: np.ndarray, skipped: int | None) -> None:
    for chunk in upload.chunks(*values.shape):
        ids = np.r_[chunk]
        differs = np.any(draft.pull(ids) != upload.as_stored(draft, torch.from_numpy(values[chunk])), 1)
        ids = ids[differs & (ids != skipped)]
        draft.assign(ids, values[ids])
