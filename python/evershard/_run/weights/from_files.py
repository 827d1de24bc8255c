"""Gives a run's tables the rows that a trainer's file names."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from evershard._torch.layers import file_rows
from evershard._torch.tables import checkpoint_rows, keyed_rows
from evershard.errors import EvershardError


def write(
    references: Sequence[file_rows.Reference], run: str, are_current: bool, protect: Callable[[Any, np.ndarray], None]
) -> None:
    """Writes the rows that differ. A restore would replace the tables, which the journal could not undo.

    Args:
        run: the id of the run that loads.
        are_current: the tables are still at the file's step, so this process need not reach the target.
        protect: gets a table and its ids before they change.
    """
    with contextlib.ExitStack() as stack:
        try:
            found = stack.enter_context(checkpoint_rows.exporting(one.source for one in references))
        except EvershardError:
            if are_current:
                return
            raise
        for one in references:
            size = one.module.num_embeddings
            if one.record["rows"]["run"] != run and (size is None or len(found[one.source].ids) < size):
                raise RuntimeError(
                    f"this file is of another run, so the untrained rows of table {one.record['table']!r} may have "
                    "other initial values: load it with load_from_checkpoint(), or into the run that saved it"
                )
        for one in {one.module.table.name: one for one in references}.values():
            keyed_rows.replace(one.module.table, found[one.source], protect)
