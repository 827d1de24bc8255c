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


class Call(NamedTuple):
    """A call of a directory that has given rows their places."""

    directory: object
    number: int


def earliest(calls: Iterable[Call | None]) -> Call | None:
    """None unless all are known, and of one directory."""
    distinct = set(calls)
    known = [one for one in distinct if one is not None]
    is_known = len(known) == len(distinct) and len({one.directory for one in known}) == 1
    return min(known, key=lambda one: one.number) if is_known else None


class _Block:
    def __init__(self, values: torch.Tensor, located: Call | None = None):
        self.values = values
        #: This call or later ones have located the rows of all its ids.
        self.located = located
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
            located = earliest(one.block.located for one in gradients)
            block = _Block(torch.cat([one.values() for one in gradients]), located)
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


def by_table(lookups: Iterable[tuple[int, str]]) -> dict[int, list[list[int]]]:
    """Takes each one's width and table. For each width: their positions by table, in the order of a `SumPlan`."""
    positions = collections.defaultdict(list)
    for at, table in enumerate(lookups):
        positions[table].append(at)
    by_width = collections.defaultdict(list)
    for table in sorted(positions):
        by_width[table[0]].append(positions[table])
    return by_width


class SumPlan:
    """The order in which `sum_by_id` adds the terms of these tables. Any thread may make it.

    Args:
        shipment: takes it to the device.
        rows: the position of each term. By default, those of all parts come one after another.
    """

    def __init__(self, tables: Sequence[Sequence[Part]], shipment: bus.Shipment, rows: NDArray[np.int32] | None = None):
        #: Keeps the arrays alive, because `_identity` has their addresses.
        self._tables = tables
        self._identity = _identity_of(tables)
        self.ids, order, runs, sums = plan_sums(tables)
        has_long_sums = len(runs) > len(sums)
        arrays = [order if rows is None else rows[order], runs, *[sums] * has_long_sums]
        self._shipment = shipment
        self._place = shipment.add(*arrays) if len(order) else None

    def indices(self) -> list[torch.Tensor]:
        """The terms' order, the starts of their runs, and those of the sums if one has several. Empty without terms."""
        return [] if self._place is None else self._shipment.take(self._place)

    def is_of(self, tables: Sequence[Sequence[Part]]) -> bool:
        return self._identity == _identity_of(tables)


def _identity_of(tables: Sequence[Sequence[Part]]) -> list[tuple[int, int, int, int | None]]:
    return [(at, id(ids), id(inverse), padding) for at, parts in enumerate(tables) for ids, inverse, padding in parts]


def sum_by_id(plan: SumPlan, terms: torch.Tensor, located: Call | None = None) -> list[Placed]:
    """Adds each table's terms in float32, in an order that only its parts decide. It does not wait.

    Args:
        located: the earliest of the calls that have located all of the ids.
    """
    starts = [*itertools.accumulate(map(len, plan.ids), initial=0)]
    if sent := plan.indices():
        indices, offsets, *second = sent
        # The forward pass of a bag adds in order, on every device.
        total = functional.embedding_bag(indices, terms.float(), offsets, mode="sum", include_last_offset=True)
        for offsets in second:
            indices = torch.arange(len(total), dtype=offsets.dtype, device=terms.device)
            total = functional.embedding_bag(indices, total, offsets, mode="sum", include_last_offset=True)
    else:
        total = terms.new_zeros((starts[-1], terms.shape[1]), dtype=torch.float32)
    block = _Block(total, located)
    return [Placed(own, block, start) for own, start in zip(plan.ids, starts)]
