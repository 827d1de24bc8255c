"""Which ids of a table are the *items* of its model. The servers know only which rows were written.

The handle of an embedding module has those of that module. Any other handle has those that the table's run describes.
"""

from __future__ import annotations

import itertools
import weakref
from collections.abc import Callable, Sequence
from typing import NamedTuple, Protocol

import numpy as np

from evershard import _notes


class Items(NamedTuple):
    """The ids below `size`, written or not. Without a size, the ids that have a row. Neither includes `padding`."""

    size: int | None = None
    padding: int | None = None

    @property
    def excluded(self) -> np.ndarray:
        return np.array([] if self.padding is None else [self.padding], np.int64).view(np.uint64)


class Embedding(Protocol):
    def items_of(self, table: object) -> Items | None:
        """None unless this is its handle."""


#: Those of this process.
embeddings: weakref.WeakSet[Embedding] = weakref.WeakSet()


def of_module(table: object) -> Items | None:
    return next((items for one in list(embeddings) if (items := one.items_of(table)) is not None), None)


def possible_runs(table: str) -> list[str]:
    """A run names its tables after itself. The longest name comes first."""
    return list(itertools.accumulate(table.split("."), "{}.{}".format))[::-1]


def of_run(
    table: str, pull: Callable[[np.ndarray], np.ndarray], workers: Callable[[], list[_notes.Fields]]
) -> Items | None:
    """None unless the run has this table. `pull` reads rows of its state table, and `workers` lists its job's."""

    def read(note: _notes.Note) -> _notes.Fields:
        return _notes.read(note, lambda ids: _notes.bytes_of(pull(ids)))

    embedded: Sequence[_notes.Fields] = [*_notes.description(read, workers).get("embeddings", {}).values()]
    # Release 0.10.0 recorded no padding.
    return next((Items(one["rows"], one.get("padding")) for one in embedded if one["table"] == table), None)
