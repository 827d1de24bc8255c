"""Adds the gradients of one table by id, at a cost that is linear in their number.

Each id's rows are added in float32 and in the order of the parts, so the bits do not depend on when parts are merged.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from typing import Callable, Union, cast

import numpy as np
import torch

from evershard._evershard import Lookups
from evershard.arrays import as_ids, as_rows

#: Distinct ids as uint64, and their float32 rows.
Part = tuple[np.ndarray, np.ndarray]
#: A function waits for rows that another thread computes.
Rows = Union[np.ndarray, Callable[[], np.ndarray]]
#: Parts are merged once they take more than `GROWTH_MAX` times the bytes of the largest, and more than `BYTES_MIN`.
GROWTH_MAX, BYTES_MIN = 4, 1 << 20
#: The approximate size of a part's Python objects.
_OVERHEAD_BYTES = 512


def merged(parts: Sequence[Part]) -> tuple[np.ndarray, torch.Tensor]:
    """The distinct ids, and a new tensor with their sums followed by a row of zeros.

    The ids keep their order if all parts have the same ones, and otherwise ascend. The bits of a norm depend on that.
    """
    (ids, first), *rest = parts
    if all(len(ids) == len(other) and np.array_equal(ids, other) for other, _ in rest):
        sums = np.concatenate([first, np.zeros((1, first.shape[1]), np.float32)])
        with np.errstate(all="ignore"):
            for _, rows in rest:
                sums[:-1] += rows
    else:
        ids, sums = Lookups.merge([(as_ids(one)[0], as_rows(rows)[0]) for one, rows in parts], first.shape[1])
    # A gradient that is first read in inference mode may be clipped later. The context is slow, so it is seldom used.
    with torch.inference_mode(False) if torch.is_inference_mode_enabled() else contextlib.nullcontext():
        return ids, torch.from_numpy(sums.reshape(-1, first.shape[1]))


class RowSum:
    """A sum that keeps its parts until it is needed. It never changes their arrays, and neither may the caller."""

    def __init__(self, unmerged_bytes: int = 0) -> None:
        #: Only the last may lack its rows.
        self._parts: list[tuple[np.ndarray, Rows]] = []
        self._bytes_min = max(unmerged_bytes, BYTES_MIN)
        self._bytes = self._largest = 0
        #: The id, column and value of one element of the sum, which `is_zero` has found to be nonzero.
        self._sample: tuple[np.uint64, int, np.float32] | None = None

    @property
    def parts(self) -> list[Part]:
        self._receive()
        return cast("list[Part]", self._parts)

    def add(self, ids: np.ndarray, rows: Rows) -> None:
        """If `rows` is a function, the next use of the sum calls it."""
        self._receive()
        if self._bytes > max(GROWTH_MAX * self._largest, self._bytes_min):
            self.total()
        ids = np.asarray(ids, np.uint64)
        self._parts.append((ids, rows))
        if not callable(rows):
            self._count(ids, rows)

    def _receive(self) -> None:
        for ids, wait in self._parts[-1:]:
            if callable(wait):
                rows = wait()
                self._parts[-1] = (ids, rows)
                self._count(ids, rows)

    def _count(self, ids: np.ndarray, rows: np.ndarray) -> None:
        part = (ids, rows)
        self._bytes, self._largest = self._bytes + _size(part), max(self._largest, _size(part))
        if self._sample is not None:
            key, column, value = self._sample
            for term in rows[ids == key, column]:
                with np.errstate(all="ignore"):
                    self._sample = (key, column, value + term)

    def total(self) -> Part:
        """Merges the parts, of which there must be at least one."""
        if len(self.parts) > 1:
            ids, values = merged(self.parts)
            self._parts = [(ids, values.numpy()[:-1])]
            self._bytes = self._largest = _size(self.parts[0])
        return self.parts[0]

    def is_zero(self) -> bool:
        """Whether all sums are zero. It follows one nonzero element, and merges the parts only if that cancels out."""
        self._receive()
        if self._sample is None or self._sample[2] == 0:
            ids, rows = self.total()
            used = [len(rows) - 1] if rows[-1:].any() else np.flatnonzero(rows.any(1)).tolist()
            if not used:
                return True
            column = int(np.flatnonzero(rows[used[0]])[0])
            self._sample = (ids[used[0]], column, rows[used[0], column])
        return False


def _size(part: Part) -> int:
    return part[0].nbytes + part[1].nbytes + _OVERHEAD_BYTES
