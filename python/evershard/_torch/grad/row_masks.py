"""Masks the gradient of a table above ``max_pull_bytes``, as scripts do to train only some rows.

Each of these operations keeps zeros as they are, so it runs on the stored rows alone::

    grad[rows] = 0             grad * mask[:, None]                grad.masked_fill(mask[:, None], 0)
    grad[:count].zero_()       grad.index_fill(0, ids, 0)          torch.where(mask[:, None], grad, 0)

`rows` is a slice, ids or a boolean mask. The operations that have a form in place work in that form too.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

import numpy as np
import torch

from evershard._torch.grad.remote import Remote, View, names

_PRODUCTS = names("mul mul_ multiply multiply_ __mul__ __rmul__ __imul__")
_FILLS = names("masked_fill masked_fill_")
_INDEX_FILLS = names("index_fill index_fill_")
_SCALINGS = names("zero_ mul_ __imul__")
NAMES = _PRODUCTS | _FILLS | _INDEX_FILLS | names("where zeros_like __setitem__ __getitem__")


class Stored(Protocol):
    """`SparseRows`, whose other rows are zeros."""

    values: torch.Tensor

    @property
    def ids(self) -> np.ndarray: ...
    @property
    def shape(self) -> tuple[int, ...]: ...
    def with_values(self, values: torch.Tensor) -> torch.Tensor: ...
    def emptied(self) -> torch.Tensor: ...


def apply(func: Callable[..., Any], name: str, args: tuple, grad: Any) -> Any:
    """Runs an operation of `NAMES` whose only remote tensor is `grad`. Returns NotImplemented for any other form."""
    source: Stored = grad.source
    if name == "zeros_like":
        return source.emptied()
    if name == "__getitem__":
        return _range(grad, args[1])
    if name == "__setitem__":
        return _assign(grad, *args[1:]) if args[0] is grad else NotImplemented
    if name in _INDEX_FILLS:
        return _index_fill(name, grad, *args[1:]) if len(args) == 4 and args[0] is grad else NotImplemented
    is_in_place = name == "__imul__" or name in ("mul_", "multiply_", "masked_fill_")
    if not _keeps_zeros(name, args, grad) or (is_in_place and args[0] is not grad):
        return NotImplemented
    operands = [source.values if one is grad else _rows_of(one, source) for one in args]
    if any(one is NotImplemented for one in operands):
        return NotImplemented
    values = func(*operands)
    # Ids that the batch lacks have no gradient, whatever their factor is.
    values[-1] = 0
    return grad if is_in_place else source.with_values(values)


def _keeps_zeros(name: str, args: tuple, grad: Any) -> bool:
    if name in _PRODUCTS:
        return len(args) == 2
    if name in _FILLS:
        return len(args) == 3 and args[0] is grad and _is_zero(args[2])
    return len(args) == 3 and args[0] is not grad and all(one is grad or _is_zero(one) for one in args[1:])


def _is_zero(value: Any) -> bool:
    if isinstance(value, torch.Tensor):
        return not isinstance(value, Remote) and value.numel() == 1 and not value.any()
    return isinstance(value, (int, float)) and value == 0


def _rows_of(operand: Any, source: Stored) -> Any:
    """The part of an operand that broadcasting pairs with the stored rows."""
    if not isinstance(operand, torch.Tensor):
        return operand
    if operand.dim() > 2 or operand.requires_grad or operand.layout != torch.strided:
        return NotImplemented
    if operand.dim() < 2 or len(operand) == 1:
        return operand.cpu()
    if len(operand) != source.shape[0]:
        raise RuntimeError(f"a mask of shape {tuple(operand.shape)} does not fit a gradient of shape {source.shape}")
    return operand[torch.from_numpy(np.append(source.ids.view(np.int64), 0))].cpu()


def _row_index(index: Any) -> Any:
    """The first part of ``grad[rows, :]``, or None if the index also selects columns."""
    if not isinstance(index, tuple):
        return index
    is_whole = len(index) == 2 and (index[1] is ... or (isinstance(index[1], slice) and index[1] == slice(None)))
    return index[0] if is_whole or len(index) == 1 else None


def _selected(source: Stored, index: Any) -> torch.Tensor | None:
    """For each stored row, whether the index has it. None if it is no index of rows."""
    ids = source.ids.view(np.int64)
    count = source.shape[0]
    if isinstance(index, slice):
        start, stop, step = index.indices(count)
        chosen = (ids >= start) & (ids < stop) & ((ids - start) % step == 0) if step > 0 else None
    elif isinstance(index, (torch.Tensor, np.ndarray, list)):
        chosen = _among(ids, index.cpu().numpy() if isinstance(index, torch.Tensor) else np.asarray(index), count)
    else:
        chosen = None
    return None if chosen is None else torch.from_numpy(np.append(chosen, False))


def _among(ids: np.ndarray, index: np.ndarray, count: int) -> np.ndarray | None:
    if index.dtype == bool and index.shape == (count,):
        return index[ids]
    if index.dtype.kind != "i" or index.ndim != 1:
        return None
    if index.size and (index.min() < -count or index.max() >= count):
        raise IndexError(f"index out of range for a gradient of {count} rows")
    return np.isin(ids, index.astype(np.int64) % count)


def _assign(grad: Any, index: Any, value: Any) -> Any:
    chosen = _selected(grad.source, _row_index(index)) if _is_zero(value) else None
    if chosen is None:
        return NotImplemented
    grad.source.values[chosen] = 0
    return None


def _index_fill(name: str, grad: Any, dim: int, index: Any, value: Any) -> Any:
    result = grad if name.endswith("_") else grad.source.with_values(grad.source.values.clone())
    is_done = dim in (0, -2) and _assign(result, index, value) is None
    return result if is_done else NotImplemented


def _range(grad: Any, index: Any) -> Any:
    rows = _row_index(index)
    if not isinstance(rows, slice):
        return NotImplemented
    meta = torch.empty(grad.source.shape, device="meta")[rows]
    view = RowRange(grad.source, (meta.shape, meta.stride(), meta.storage_offset()))
    view.rows = rows
    return view


class RowRange(View):
    """``grad[start:stop]``."""

    source: Any
    rows: slice

    @classmethod
    def operate(cls, func: Any, name: str, args: tuple, kwargs: dict) -> Any:
        first = args[0] if args else None
        if name == "__setitem__" and is_written_back(*args):
            return None
        is_scaling = name in _SCALINGS and all(isinstance(one, (int, float)) for one in args[1:])
        if isinstance(first, RowRange) and not kwargs and first.source.is_sparse:
            if name in ("data", "detach"):
                return first
            if is_scaling or (name == "fill_" and _is_zero(args[1])):
                chosen = _selected(first.source, first.rows)
                first.source.values[chosen] = func(first.source.values[chosen], *args[1:])
                return first
        return View.operate(func, name, args, kwargs)


def is_written_back(target: Any, index: Any, value: Any) -> bool:
    """Whether an assignment is the one that ends ``grad[start:stop] *= factor``, and so changes nothing."""
    if not isinstance(value, RowRange) or not isinstance(target, View) or target.geometry is not None:
        return False
    rows = _row_index(index)
    return target.source is value.source and isinstance(rows, slice) and rows == value.rows
