"""Remembers the rows that a loader made up, because its file named a table and lacked the table's rows.

Trainers return to a checkpoint by building a second, plain model from it, and loading that model's state into the
first. Nothing in that state shows that its rows are random. So the loader records a sample of them, by which this
process recognizes them in any copy, on any device, and after a cast. If the script has built the module itself, only
that module's own memory counts, because another model with the same seed has equal rows.
"""

from __future__ import annotations

import collections
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.multiprocessing.reductions import StorageWeakRef

_SAMPLE_ROWS = 16
_REMEMBERED_MAX = 1024


class MadeUp(NamedTuple):
    """One weight that a file did not fill."""

    #: The file's ``_extra_state``, which names the table.
    record: dict[str, Any]
    #: Whether the loader built the module. Otherwise the script may have filled the weight itself.
    is_certain: bool
    shape: tuple[int, ...]
    ids: np.ndarray
    rows: torch.Tensor
    storage: StorageWeakRef

    def is_of(self, table: str, namespace: str) -> bool:
        """Whether the file named this table."""
        return (self.record["table"], self.record.get("namespace", namespace)) == (table, namespace)

    @property
    def is_random(self) -> bool:
        """Equal values, such as zeros, may also have another origin."""
        return len(self.rows.unique()) > 1

    @property
    def problem(self) -> str:
        return f"these rows were not loaded from their file, which only names table {self.record['table']!r}"


_known: collections.deque[MadeUp] = collections.deque(maxlen=_REMEMBERED_MAX)


def remember(weight: torch.Tensor, record: dict[str, Any], is_certain: bool) -> None:
    """Follows a load that has left `weight` as it was initialized."""
    if _has_values(weight) and weight.shape[1] == record["dim"]:
        ids = np.unique(np.linspace(0, len(weight) - 1, _SAMPLE_ROWS, dtype=np.int64))
        rows = weight.detach()[ids].cpu()
        _known.append(MadeUp(record, is_certain, tuple(weight.shape), ids, rows, _storage_of(weight)))


def find(weight: Any, table: str) -> MadeUp | None:
    """The origin of a whole weight that is meant for this table, if it is made up."""
    if not _known or not _has_values(weight):
        return None
    storage = _storage_of(weight)
    for one in sorted(_known, key=lambda one: one.is_certain)[::-1]:
        if not one.is_certain and one.storage.cdata != storage.cdata:
            continue
        is_candidate = one.shape == tuple(weight.shape) and (one.is_random or one.record["table"] == table)
        if is_candidate and _are_equal(one.rows, weight.detach()[one.ids]):
            return one
    return None


def find_among(ids: np.ndarray, rows: torch.Tensor, table: str, namespace: str) -> MadeUp | None:
    """As `find`, for a write of some rows to the table that the file named."""
    for one in reversed(_known):
        if one.is_certain and one.is_of(table, namespace) and one.is_random:
            _, own, given = np.intersect1d(one.ids, ids.view(np.int64), assume_unique=True, return_indices=True)
            if 2 * len(own) > len(one.ids) and _are_equal(one.rows[own], rows.detach()[given]):
                return one
    return None


def _storage_of(weight: torch.Tensor) -> StorageWeakRef:
    """While the reference exists, no other storage gets its `cdata`."""
    return StorageWeakRef(weight.untyped_storage())


def _has_values(weight: Any) -> bool:
    is_local = type(weight) in (torch.Tensor, torch.nn.Parameter)
    return is_local and not weight.is_meta and weight.dim() == 2 and weight.numel() > 0


def _are_equal(sample: torch.Tensor, rows: torch.Tensor) -> bool:
    """`rows` may have passed through a narrower dtype."""
    values = rows.cpu().float()
    return any(torch.equal(sample.to(one).float(), values) for one in (torch.float32, torch.bfloat16, torch.float16))
