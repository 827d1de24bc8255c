"""Makes the files that a run exports plain: they name no table, and have a shared table only once."""

from __future__ import annotations

import contextlib
import dataclasses
from contextvars import ContextVar

import torch

from evershard._torch.compat.contexts import setting
from evershard._torch.grad import Handle, TableRun


@dataclasses.dataclass
class _Sharing:
    #: The keys that the library leaves out of its file if another key has the same tensor.
    duplicates: frozenset[str]
    #: By the id of a shared weight: its rows, once they are read.
    rows: dict[int, torch.Tensor | None]


_sharing: ContextVar[_Sharing | None] = ContextVar("sharing", default=None)
_is_checkpoint = ContextVar("is_checkpoint", default=False)


def writing_checkpoint() -> contextlib.AbstractContextManager[None]:
    """A trainer's periodic checkpoints name their tables, so an evaluator that loads one undoes no training."""
    return setting(_is_checkpoint, True)


def is_plain(run: TableRun | None) -> bool:
    return run is not None and (not _is_checkpoint.get() if run.plain_files is None else run.plain_files)


def is_final(run: TableRun | None) -> bool:
    """Whether an export is only for use elsewhere. The run may continue from any other, which needs the exact rows."""
    return is_plain(run) and not _is_checkpoint.get()


def sharing(weights: list[torch.Tensor], duplicates: frozenset[str]) -> contextlib.AbstractContextManager[None]:
    """In this block, all keys of one of these weights get the same tensor."""
    return setting(_sharing, _Sharing(duplicates, dict.fromkeys(map(id, weights))))


def is_duplicate(key: str) -> bool:
    current = _sharing.get()
    return current is not None and key in current.duplicates


def read_rows(weight: Handle, dtype: torch.dtype) -> torch.Tensor:
    """The values of a module's `weight`."""
    current = _sharing.get()
    if current is None or id(weight) not in current.rows:
        return weight.source.all_rows().to(dtype)
    rows = current.rows[id(weight)]
    if rows is None:
        rows = weight.source.all_rows().to(dtype)
        current.rows[id(weight)] = rows
    return rows
