"""Copies PyTorch weights to and from the cluster. Initial values never replace trained ones."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import numpy as np
import torch

from evershard._torch.compat.private import is_dtensor
from evershard.initialize_once import initialize_once

CHUNK_VALUES = 1 << 22


def chunks(rows: int, dim: int) -> list[slice]:
    """Splits a table's rows into ranges of bounded size."""
    step = max(CHUNK_VALUES // dim, 1)
    return [slice(start, min(start + step, rows)) for start in range(0, rows, step)]


def refuse_sharded(values: torch.Tensor, name: str) -> None:
    """One process writes, and it would wait for the other ranks' parts."""
    if is_dtensor(values):
        raise TypeError(
            f"cannot write a DTensor to {name!r}: pass its full_tensor(), or keep the parameter out of fully_shard() "
            "with ignored_params"
        )


def has_row(table: Any, row: int) -> bool:
    """Whether the row was ever written."""
    return bool(table.pull([row], return_exists=True)[1][0])


def read_rows(table: Any, rows: int) -> torch.Tensor:
    """The first rows of a table, in float32."""
    values = np.empty((rows, table.dim), np.float32)
    for chunk in chunks(rows, table.dim):
        table.pull(np.r_[chunk], out=values[chunk])
    return torch.from_numpy(values)


def read_tensor(tensor: Any) -> torch.Tensor:
    """A dense tensor, in float32."""
    return torch.from_numpy(tensor.pull(out=np.empty(tensor.shape, np.float32)))


def as_stored(table: Any, weight: torch.Tensor) -> np.ndarray:
    """The rows as a pull returns them after they were assigned."""
    stored = {"bf16": torch.bfloat16, "f16": torch.float16}.get(table.dtype, torch.float32)
    return weight.detach().cpu().float().to(stored).float().numpy()


def has_values(table: Any, weight: torch.Tensor) -> bool:
    """Whether the table's first rows are these."""
    return all(
        np.array_equal(table.pull(np.r_[chunk]), as_stored(table, weight[chunk]))
        for chunk in chunks(len(weight), table.dim)
    )


def checksum(table: Any, rows: int, weight: torch.Tensor | None = None) -> int:
    """Of the table's first rows, or of those that it would have if `weight` were assigned."""
    total = 0
    for chunk in chunks(rows, table.dim):
        values = table.pull(np.r_[chunk]) if weight is None else as_stored(table, weight[chunk])
        total = zlib.crc32(values.tobytes(), total)
    return total


def upload_rows(table: Any, weight: torch.Tensor, first: int = 0, finish: Callable[[], None] | None = None) -> bool:
    """Writes the rows that the table lacks, as ids `first` and up. Safe to call from every process.

    Returns whether this call wrote all rows. In that case it has also run `finish`, before others could train.
    """
    refuse_sharded(weight, table.name)
    written = 0

    def write(chunk: slice) -> None:
        nonlocal written
        ids = np.r_[chunk] + first
        missing = ~table.pull(ids, return_exists=True)[1]
        table.assign(ids[missing], weight[chunk].detach().cpu().float().numpy()[missing])
        written += int(missing.sum())
        if finish is not None and written == len(weight):
            finish()

    # The last row is written last and alone, so its existence proves that the upload is complete.
    last = len(weight) - 1
    writes = [partial(write, chunk) for chunk in (*chunks(last, table.dim), slice(last, last + 1))]
    initialize_once(table, partial(has_row, table, first + last), writes)
    return written == len(weight)


def are_initialized(tensors: Sequence[Any], values: Sequence[torch.Tensor]) -> bool:
    """False if all tensors are still zero and were never written, although their initial values are not zero."""
    if any(tensor.pull().any() for tensor in tensors) or not any(v.is_meta or v.any() for v in values):
        return True
    return any(map(_is_written, tensors))


def _is_written(tensor: Any) -> bool:
    native = tensor.cluster._settled()
    return bool(native.size(tensor._in(tensor.cluster, native), "leader", 0, None))


def upload_tensors(tensors: Sequence[Any], values: Sequence[torch.Tensor], overwrite: bool) -> None:
    """Writes the initial values of dense tensors. Without `overwrite`, safe to call from every process."""
    writes = [partial(tensor.assign, value) for tensor, value in zip(tensors, values)]
    if writes:
        initialize_once(tensors[0], lambda: not overwrite and are_initialized(tensors, values), writes)
