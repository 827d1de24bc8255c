"""Adds the gradients of a backward pass by id, on the accelerator on which a run trains the rows.

The tables of one width share the operators. A table's terms are its earlier gradient, and then its lookups in the order
given. So the bits do not depend on which lookups were predicted, or on where their rows came from.
"""

from __future__ import annotations

import collections
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import torch

from evershard._torch.device import Distinct, Part, Placed, sum_by_id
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
    by_width: dict[int, dict[str, list[int]]] = collections.defaultdict(lambda: collections.defaultdict(list))
    for at, term in enumerate(terms):
        by_width[term.found.table.dim][term.found.table.name].append(at)
    for dim, by_name in by_width.items():
        positions = [by_name[name] for name in sorted(by_name)]
        tables = [[*_parts([terms[at] for at in own], dim)] for own in positions]
        rows = [values for table in tables for _, values in table]
        # A script may clip them outside the mode of the backward pass.
        with torch.inference_mode(False), torch.no_grad():
            matrix = torch.cat(rows) if rows[1:] else rows[0].contiguous()
            placed = sum_by_id([[part for part, _ in table] for table in tables], matrix)
        yield from zip(positions, placed)


def _parts(terms: list[Term], dim: int) -> Iterator[tuple[Part, torch.Tensor]]:
    if (earlier := terms[0].handle.carried_part()) is not None:
        placed = earlier.placed(terms[0].gradient.device)
        yield Part(placed.ids), placed.values()
    for _, found, padding, gradient in terms:
        dense = gradient if gradient.layout == torch.strided else gradient.to_dense()
        part = Part(found.ids, found.inverse if found.is_direct else None, padding)
        yield part, dense if dense.dim() == 2 else dense.reshape(-1, dim)
