"""Lets the file of a run with ``plain_files=True`` have a shared table only once."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Iterator
from contextvars import ContextVar

import torch

from evershard._torch.tables import upload
from evershard.table import Table


@dataclasses.dataclass
class _Sharing:
    #: The keys that the library leaves out of its file if another key has the same tensor.
    duplicates: frozenset[str]
    #: By the id of a shared weight: its rows, once they are read.
    rows: dict[int, torch.Tensor | None]


_sharing: ContextVar[_Sharing | None] = ContextVar("sharing", default=None)


@contextlib.contextmanager
def sharing(weights: list[torch.Tensor], duplicates: frozenset[str]) -> Iterator[None]:
    """In this block, all keys of one of these weights get the same tensor."""
    token = _sharing.set(_Sharing(duplicates, dict.fromkeys(map(id, weights))))
    try:
        yield
    finally:
        _sharing.reset(token)


def is_duplicate(key: str) -> bool:
    current = _sharing.get()
    return current is not None and key in current.duplicates


def read_rows(weight: torch.Tensor, table: Table, count: int) -> torch.Tensor:
    """The values of a module's `weight`."""
    current = _sharing.get()
    if current is None or id(weight) not in current.rows:
        return upload.read_rows(table, count)
    rows = current.rows[id(weight)]
    if rows is None:
        rows = upload.read_rows(table, count)
        current.rows[id(weight)] = rows
    return rows
