"""The gradients of tables on an accelerator. Those of one width are ranges of one matrix, and so share operators."""

from __future__ import annotations

import collections
import itertools
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch.nn import functional

from evershard._evershard import plan_sums
from evershard._torch.device import bus

Ids = NDArray[np.uint64]


class _Block:
    def __init__(self, values: torch.Tensor):
        self.values = values
        self.dim = values.shape[1]
        #: A copy, until something may change the values.
        self.on_host: NDArray[np.float32] | None = None


class Placed:
    """The float32 gradient of one table's distinct `ids`."""

    def __init__(self, ids: Ids, block: _Block, start: int):
        self.ids = ids
        self.block = block
        self.start = start
        #: Whether it is known to be all zeros.
        self.is_cleared = False

    @classmethod
    def of(cls, ids: Ids, rows: NDArray[np.float32], device: torch.device) -> Placed:
        return cls(ids, _Block(bus.upload([rows], device)[0]), 0)

    def values(self) -> torch.Tensor:
        """Its part of the matrix, for reading."""
        return self.block.values[self.start : self.start + len(self.ids)]

    def on_host(self) -> NDArray[np.float32]:
        """Waits for the device, once for all gradients of the matrix. The caller must not change the result."""
        block = self.block
        if block.on_host is None:
            block.on_host = bus.download([block.values])[0].numpy()
        return block.on_host[self.start : self.start + len(self.ids)]


def together(gradients: Iterable[Placed]) -> dict[int, tuple[torch.Tensor, int]]:
    """By width: a matrix with exactly these gradients, and the `Placed.start` of its first row. It may be changed."""
    by_width = collections.defaultdict(list)
    for one in gradients:
        by_width[one.block.dim].append(one)
    return {dim: _joined(same) for dim, same in sorted(by_width.items())}


def matrices(gradients: Iterable[Placed]) -> list[torch.Tensor]:
    """Those of `together` that have rows."""
    return [matrix for matrix, _ in together(gradients).values() if len(matrix)]


def _joined(gradients: list[Placed]) -> tuple[torch.Tensor, int]:
    block = gradients[0].block
    first = min(one.start for one in gradients)
    rows = sum(len(one.ids) for one in gradients)
    if not all(one.block is block and one.start + len(one.ids) <= first + rows for one in gradients):
        with torch.inference_mode(False):
            block = _Block(torch.cat([one.values() for one in gradients]))
        first = start = 0
        for one in gradients:
            one.block = block
            one.start = start
            start += len(one.ids)
    block.on_host = None
    return (block.values if rows == len(block.values) else block.values[first : first + rows]), first


class Part(NamedTuple):
    """Consecutive terms of one table's sum."""

    #: Distinct.
    ids: Ids
    #: For each term, the position of its id. One beyond the ids is left out. None if each id has one term.
    inverse: NDArray[np.int64] | None = None
    #: The position of an id that is left out.
    padding: int | None = None


def sum_by_id(
    tables: Sequence[Sequence[Part]], terms: torch.Tensor, rows: NDArray[np.int32] | None = None
) -> list[Placed]:
    """Adds each table's terms in float32, in an order that only its parts decide. It does not wait.

    Args:
        terms: those of all parts, one after another, unless `rows` has the position of each.
    """
    ids, order, runs, sums = plan_sums(tables)
    has_long_sums = len(runs) > len(sums)
    if len(order):
        plan = [order if rows is None else rows[order], runs, *[sums] * has_long_sums]
        indices, offsets, *second = bus.upload(plan, terms.device)
        # The forward pass of a bag adds in order, on every device.
        total = functional.embedding_bag(indices, terms.float(), offsets, mode="sum", include_last_offset=True)
        for offsets in second:
            indices = torch.arange(len(total), dtype=offsets.dtype, device=terms.device)
            total = functional.embedding_bag(indices, total, offsets, mode="sum", include_last_offset=True)
    else:
        total = terms.new_zeros((len(sums) - 1, terms.shape[1]), dtype=torch.float32)
    block = _Block(total)
    return [Placed(own, block, start) for own, start in zip(ids, itertools.accumulate(map(len, ids), initial=0))]
