"""Adds the gradients of a backward pass by id, on the accelerator on which a run trains the rows.

The tables of one width share the operators. A table's terms are its earlier gradient, and then its lookups in the order
given. So the bits do not depend on which lookups were predicted, or on where their rows came from.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import torch

from evershard._torch.device import Call, Distinct, Part, Placed, Shipment, SumPlan, by_table, earliest, sum_by_id
from evershard._torch.grad.handle import Handle


class Term(NamedTuple):
    """The gradient of one lookup."""

    handle: Handle
    found: Distinct
    #: The position of a stored padding row among the distinct ids.
    padding: int | None
    gradient: torch.Tensor


def sums(terms: Sequence[Term]) -> Iterator[tuple[list[int], Placed]]:
    """For each table: the positions of its terms, and its whole gradient."""
    for dim, positions in by_table([(term.found.table.dim, term.found.table.name) for term in terms]).items():
        tables: list[list[Part]] = []
        rows: list[torch.Tensor] = []
        calls: list[Call | None] = []
        for own in positions:
            tables.append(parts := [])
            first = terms[own[0]]
            if (earlier := first.handle.carried_part()) is not None:
                carried = earlier.placed(first.gradient.device)
                parts.append(Part(carried.ids))
                rows.append(carried.values())
                calls.append(carried.block.located)
            for _, found, padding, gradient in map(terms.__getitem__, own):
                dense = gradient if gradient.layout == torch.strided else gradient.to_dense()
                parts.append(found.part(padding))
                rows.append(dense if dense.dim() == 2 else dense.reshape(-1, dim))
                calls.append(found.located)
        planned = terms[positions[0][0]].found.planned
        plan = None if planned is None else planned.sums.get(dim)
        if plan is None or not plan.is_of(tables):
            plan = SumPlan(tables, Shipment(rows[0].device))
        # A script may clip them outside the mode of the backward pass.
        with torch.inference_mode(False), torch.no_grad():
            matrix = torch.cat(rows) if rows[1:] else rows[0].contiguous()
            placed = sum_by_id(plan, matrix, earliest(calls))
        yield from zip(positions, placed)
