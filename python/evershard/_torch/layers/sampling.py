"""Draws negatives from an embedding's items, and gives the probabilities that a sampled softmax corrects for."""

from __future__ import annotations

import operator

import numpy as np
import torch
from numpy.typing import ArrayLike
from torch import nn

from evershard._items import Items
from evershard._torch.compat.private import eager
from evershard._torch.layers.rows import Rows, ids_of
from evershard._torch.tables import Census, CountedSet
from evershard.job import step_of


@eager
def sample_ids(
    embedding: nn.Module, count: int, *, by: str = "uniform", generator: torch.Generator | None = None
) -> torch.Tensor:
    """Draws `count` of an embedding's items with replacement, and returns their ids as ``int64`` on the CPU.

    The items are the ids below ``num_embeddings``, or in an unbounded table those that have a row. The padding id is no
    item. The result is empty while there are none, as in the first step of an unbounded table.

    It depends only on the table and the generator, so a restart draws the same ids, and a commit stores nothing more.
    Ranks draw different ids only if their generators differ.

    Unless it draws uniformly from a bounded table, the first call scans the table, and the process then keeps about 50
    bytes for each row. So make the call before ``step()``, where a scan is possible. A load or a call such as
    ``table.remove()`` causes another scan. So does each step under ``distributed="sharded"`` or with independent
    workers, and two steps without a call if the table has an admission or eviction rule.

    Args:
        by: ``"uniform"``, or ``"frequency"`` for the probabilities of `frequencies`.
        generator: on the CPU; PyTorch's default one if it is None.

    Raises:
        RuntimeError: it needs the table between ``step()`` and the end of the batch.
    """
    module = _checked(embedding, "sample_ids")
    if by not in ("uniform", "frequency"):
        raise ValueError(f"by must be 'uniform' or 'frequency', not {by!r}")
    if operator.index(count) < 0:
        raise ValueError(f"count must be at least 0, not {count}")
    size, padding = module.num_embeddings, module.padding_idx
    rows = _rows_of(module) if by == "frequency" or size is None else None
    items = _count_items(module, rows)
    if not items:
        return torch.empty(0, dtype=torch.int64, device="cpu")
    # Each item has one position, and further ones for its updates.
    end = items + (rows.total if rows is not None and by == "frequency" else 0)
    positions = _below(end, count, generator)
    ids, is_first = positions.copy(), positions < items
    if rows is not None:
        ids[~is_first] = rows.at(positions[~is_first] - items, is_counted=True).view(np.int64)
    if rows is not None and size is None:
        ids[is_first] = rows.at(positions[is_first], is_counted=False).view(np.int64)
    elif padding is not None:
        ids += is_first & (positions >= padding)
    return torch.from_numpy(ids)


@eager
def frequencies(embedding: nn.Module, ids: torch.Tensor | ArrayLike) -> torch.Tensor:
    """The probability with which ``sample_ids(by="frequency")`` draws each id, as float32 with their shape and device.

    It is proportional to one plus the number of steps that have trained the id's row, also as a negative. An id that
    is no item gets the probability of one that was never trained, so its logarithm is finite. The costs and limits are
    those of `sample_ids`.
    """
    module = _checked(embedding, "frequencies")
    flat, shape = ids_of(ids)
    rows = _rows_of(module)
    shares = (rows.counts_of(flat.view(np.uint64)) + 1.0) / max(_count_items(module, rows) + rows.total, 1)
    device = ids.device if isinstance(ids, torch.Tensor) else "cpu"
    return torch.from_numpy(shares.astype(np.float32).reshape(shape)).to(device)


def _checked(embedding: nn.Module, call: str) -> Rows:
    if not isinstance(embedding, Rows):
        raise TypeError(
            f"{call}() takes an embedding whose table is on the cluster, not a {type(embedding).__name__}: pass one of "
            "the model's, after Run() or convert() has moved it"
        )
    return embedding


def _count_items(module: Rows, rows: CountedSet | None) -> int:
    if module.num_embeddings is not None:
        return int(module.num_embeddings - (module.padding_idx is not None))
    assert rows is not None
    return len(rows)


def _below(end: int, count: int, generator: torch.Generator | None) -> np.ndarray:
    """``torch.randint`` draws only 32 bits for a range below 2**28, and would favour some numbers by up to 6%."""
    return np.asarray(torch.randint(1 << 62, (count,), generator=generator, device="cpu").numpy() % end)


def _rows_of(module: Rows) -> CountedSet:
    optimizer, handle = module.table_optimizer, module.weight_handle
    # That may commit the step before a ``break``.
    module.table.cluster._deferred.run_due()
    if optimizer is not None and optimizer.awaits_tick():
        raise RuntimeError(
            f"the frequencies of table {module.table.name!r} are unknown between optimizer.step() and the end of that "
            "batch: call sample_ids() and frequencies() before step()"
        )
    # Without an optimizer, other processes train the table.
    if optimizer is None or handle.census is None or not handle.census.is_current(module.table):
        # The old copy may be large.
        handle.census = None
        handle.census = Census(module.table, Items(module.num_embeddings, module.padding_idx))
    worker = module.worker
    is_in_job = worker is not None and not (step_of(worker).has_left or step_of(worker).is_abandoned)
    return handle.census.rows(step_of(worker).open_clock if worker is not None and is_in_job else 0)
