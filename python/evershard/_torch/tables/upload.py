"""Copies PyTorch weights to and from the cluster. Initial values never replace trained ones."""

from __future__ import annotations

import dataclasses
import itertools
import zlib
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

import numpy as np
import torch

from evershard import _many_tables
from evershard._torch.compat.private import is_dtensor
from evershard.initialize_once import initialize_once
from evershard.table import Table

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


@dataclasses.dataclass
class Upload:
    """The initial rows of a table, as ids `first` and up. The last is written last, so it proves that all exist."""

    table: Table
    weight: torch.Tensor
    first: int = 0
    #: Runs if this process has written all rows, before others can train.
    finish: Callable[[], None] | None = None
    #: How many rows this process has written.
    written: int = 0
    #: Whether the table had no rows when this process took the lock. Then no chunk needs a pull.
    was_empty: bool = False

    @property
    def last(self) -> int:
        return self.first + len(self.weight) - 1

    @property
    def has_written_all(self) -> bool:
        return self.written == len(self.weight)


def upload_rows(uploads: Sequence[Upload]) -> None:
    """Writes the rows that the tables, all of one cluster, lack. Safe to call from every process."""
    for one in uploads:
        refuse_sharded(one.weight, one.table.name)
    ordered = sorted(uploads, key=lambda one: one.table.number)
    # Tables with consecutive numbers share a lock.
    for _, group in itertools.groupby(enumerate(ordered), lambda pair: pair[1].table.number - pair[0]):
        some = [one for _, one in group]
        writes = (partial(_write, pieces) for pieces in _rounds(some))
        initialize_once(some[0].table, partial(_are_complete, some), writes, len(some))


def _are_complete(uploads: Sequence[Upload]) -> bool:
    return all(exists[0] for exists in _many_tables.existing([(one.table, [one.last]) for one in uploads]))


def _rounds(uploads: Sequence[Upload]) -> Iterator[list[tuple[Upload, slice]]]:
    """The pieces that are written together: one chunk of a table, or small tables with at most as many values."""
    shared: list[tuple[Upload, slice]] = []
    values = 0
    for one in uploads:
        pieces = [(one, chunk) for chunk in chunks(len(one.weight), one.table.dim)]
        # A successor cannot run `finish` for a table that was begun, so an interruption must hit only one of those.
        if len(pieces) > 1 or one.finish is not None:
            if not _are_complete([one]):
                one.was_empty = not one.table.size()
                yield from ([piece] for piece in pieces)
            continue
        if shared and values + one.weight.numel() > CHUNK_VALUES:
            yield shared
            shared, values = [], 0
        shared += pieces
        values += one.weight.numel()
    if shared:
        yield shared


def _write(pieces: Sequence[tuple[Upload, slice]]) -> None:
    spans = [np.arange(one.first + chunk.start, one.first + chunk.stop) for one, chunk in pieces]
    flags = iter(_many_tables.existing([(one.table, ids) for (one, _), ids in zip(pieces, spans) if not one.was_empty]))
    earlier_rows, last_rows = [], []
    for (one, chunk), ids in zip(pieces, spans):
        exists = np.zeros(len(ids), bool) if one.was_empty else next(flags)
        before_last = min(len(ids), len(one.weight) - 1 - chunk.start)
        if exists[before_last:].any():
            # The table is complete, and a script may have removed rows since.
            continue
        rows = one.weight[chunk].detach().cpu().float().numpy()
        missing = np.flatnonzero(~exists[:before_last]) if exists.any() else slice(before_last)
        earlier_rows.append((one.table, ids[missing], rows[missing]))
        last_rows.append((one.table, ids[before_last:], rows[before_last:]))
        one.written += len(ids) - int(exists.sum())
    for items in (earlier_rows, last_rows):
        _many_tables.assign([item for item in items if len(item[1])])
    for one, _ in pieces:
        if one.finish is not None and one.has_written_all:
            one.finish()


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
