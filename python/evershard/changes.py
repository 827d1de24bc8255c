"""What :func:`evershard.follow` yields. Apply each change, and then store its ``token``."""

from __future__ import annotations

from dataclasses import dataclass, field

import numpy as np

__all__ = ["Change", "FollowProgress", "RowsChanged", "TableDropped", "TableReset", "TensorChanged"]


@dataclass(frozen=True, eq=False)
class Change:
    """Base of all changes. Applying one twice is harmless."""

    #: Where to continue once this change and all earlier ones are applied.
    token: str = field(repr=False)


@dataclass(frozen=True, eq=False)
class FollowProgress(Change):
    """Has nothing to apply, but its token must be stored before the next change is applied."""

    #: The checkpoint's name.
    checkpoint: str
    #: Whether the copy now equals the checkpoint.
    complete: bool
    #: The jobs whose local state, such as dense layers, the checkpoint lacks.
    incomplete_jobs: tuple[str, ...] = ()


@dataclass(frozen=True, eq=False)
class TableReset(Change):
    """Create the table or tensor, or remove all that it has. Its whole content follows."""

    table: str
    #: Values in a row of a sparse table; None for a dense tensor.
    dim: int | None
    #: Of a dense tensor; None for a sparse table.
    shape: tuple[int, ...] | None


@dataclass(frozen=True, eq=False)
class RowsChanged(Change):
    """Set and remove rows of a sparse table. No id occurs twice."""

    table: str
    #: ``int64[n]`` if the table was written with signed ids, and otherwise ``uint64[n]``.
    ids: np.ndarray
    #: ``float32[n, dim]``.
    rows: np.ndarray
    #: Ids of the same type, perhaps with some that the copy does not have.
    removed: np.ndarray


@dataclass(frozen=True, eq=False)
class TensorChanged(Change):
    """Set ``tensor.flat[offset : offset + len(values)]`` of a dense tensor."""

    table: str
    offset: int
    #: ``float32[n]``.
    values: np.ndarray


@dataclass(frozen=True, eq=False)
class TableDropped(Change):
    """Remove the table or tensor, if the copy has it."""

    table: str
