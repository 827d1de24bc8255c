"""Calls the native arithmetic of lookups: distinct ids, outputs from rows, and gradients of rows."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch

from evershard._evershard import Lookups, PendingPush, RowsAhead
from evershard.arrays import as_ids


@dataclasses.dataclass
class Distinct:
    """The rows that one lookup needs."""

    table: Any
    ids: np.ndarray
    #: For each id of the lookup, its position in `ids`.
    inverse: np.ndarray
    #: The position of the padding row. Unless the module is converted, it is one past the end and is not pulled.
    padding: int | None
    #: Their pull, if a pipeline has started it.
    ahead: RowsAhead | None = None
    #: The push that sent these rows in its first stage.
    urgent_in: PendingPush | None = None
    #: The row of each id, if it was gathered together with those of other tables. The first use takes it.
    gathered: torch.Tensor | None = None


def find_distinct(lookups: Sequence[tuple[Any, np.ndarray]]) -> list[Distinct]:
    """Removes the repeated ids of each module's lookup."""
    results = []
    for (module, _), (ids, inverse) in zip(lookups, Lookups.distinct([as_ids(ids)[0] for _, ids in lookups])):
        padding = None
        if module.padding_idx is not None:
            at = int(np.searchsorted(ids, module.padding_idx))
            if at < len(ids) and ids[at] == module.padding_idx:
                padding = at
                if not module._is_converted:
                    ids = np.delete(ids, at)
                    padding = len(ids)
                    inverse = np.where(inverse == at, padding, inverse - (inverse > at))
        results.append(Distinct(module.table, ids.view(np.uint64), inverse, padding))
    return results


class Pooling:
    """How the output of a lookup is made from its distinct rows. The native module reads the attributes.

    Args:
        shape: of the output, without its last dimension.
        bounds: where each bag starts among the ids, and where the last one ends; None without bags.
    """

    def __init__(self, found: Distinct, shape: tuple, bounds: np.ndarray | None = None, is_mean: bool = False):
        self.found, self.shape, self.bounds, self.is_mean = found, shape, bounds, is_mean
        self.inverse, self.rows, self.dim = found.inverse, len(found.ids), found.table.dim
        self.skipped = found.padding if bounds is not None or found.padding == self.rows else None


def pool(lookups: Sequence[tuple[Pooling, torch.Tensor]]) -> list[torch.Tensor]:
    """The output of each lookup, given its distinct rows."""
    missing = [(pooling, rows.numpy().reshape(-1)) for pooling, rows in lookups if pooling.found.gathered is None]
    made, outputs = iter(Lookups.pool(missing) if missing else ()), []
    for pooling, _ in lookups:
        output, pooling.found.gathered = pooling.found.gathered, None
        if output is None:
            buffer, start = next(made)
            output = torch.from_numpy(buffer[start:].reshape(*pooling.shape, pooling.dim))
        elif len(pooling.shape) != 1:
            output = output.view(*pooling.shape, pooling.dim)
        outputs.append(output)
    return outputs


def sum_gradients(lookups: Sequence[tuple[Pooling, torch.Tensor]]) -> list[np.ndarray]:
    """The gradient of each lookup's distinct rows, given that of its output."""
    arrays = [(pooling, grad.to_dense().numpy().reshape(-1, pooling.dim)) for pooling, grad in lookups]
    return [sums.reshape(-1, pooling.dim) for sums, (pooling, _) in zip(Lookups.sum_gradients(arrays), lookups)]
