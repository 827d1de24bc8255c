"""Reduces a tensor across its rows, which arrive in pieces. Sums are merged in float64."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Iterable

import torch

from evershard._torch.grad.row_operations import Operation

Pieces = Iterable[torch.Tensor]
#: Takes a tensor, and keeps the dimensions that it reduces.
_Reduce = Callable[[torch.Tensor], torch.Tensor]


def reduction(name: str, operation: Operation, axis: int) -> Callable[[Pieces], list[torch.Tensor]] | None:
    """A function that computes the parts of the result, up to their shape and dtype. None if there is none."""
    dims, options = sorted(operation.dims), operation.options
    if name == "topk" or (name in ("max", "min", "argmax", "argmin") and options.get("dim") is not None):
        return functools.partial(_select, name, options.get("k"), bool(options.get("largest", True)), axis)
    if options.get("dtype") not in (None, torch.float32):
        return None
    if name in ("std", "var"):
        correction = options.get("correction")
        correction = correction if isinstance(correction, (int, float)) else int(bool(options.get("unbiased", True)))
        return lambda pieces: [_variance(pieces, dims, correction) ** (0.5 if name == "std" else 1)]
    if name == "mean":
        return lambda pieces: [_moments(pieces, dims, has_squares=False)[1]]

    def along(function: Callable[..., torch.Tensor], **more: object) -> _Reduce:
        return functools.partial(function, dim=dims, keepdim=True, **more)

    if name in ("norm", "linalg_norm", "linalg_vector_norm"):
        order = options.get("p", options.get("ord"))
        is_of_matrix = name == "linalg_norm" and len(dims) > 1 and order not in (None, "fro")
        if is_of_matrix or order == "nuc":
            return None
        of_piece = along(torch.linalg.vector_norm, ord=2 if order in (None, "fro") else order)
        merge = along(torch.sum) if order == 0 else of_piece
    elif name == "count_nonzero":
        of_piece, merge = lambda piece: along(torch.sum)(piece != 0), along(torch.sum)
    elif name in ("sum", "any", "all", "amax", "amin", "max", "min", "logsumexp"):
        of_piece = merge = along(getattr(torch, f"a{name}" if name in ("max", "min") else name))
    else:
        return None
    return lambda pieces: [_fold(pieces, of_piece, merge, axis)]


def _widened(tensor: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
    return tensor.to(torch.promote_types(tensor.dtype, dtype)) if tensor.is_floating_point() else tensor


def _fold(pieces: Pieces, of_piece: _Reduce, merge: _Reduce, axis: int) -> torch.Tensor:
    partial = (_widened(of_piece(_widened(piece, torch.float32)), torch.float64) for piece in pieces)
    return functools.reduce(lambda total, one: merge(torch.cat([total, one], axis)), partial)


def _moments(pieces: Pieces, dims: list[int], has_squares: bool) -> tuple[int, torch.Tensor, torch.Tensor]:
    """How many values each mean has, the means, and the sums of the squared distances from them."""
    count = 0
    total = squares = torch.zeros((), dtype=torch.float64, device="cpu")
    for piece in (_widened(one, torch.float32) for one in pieces):
        own_count = math.prod(piece.shape[dim] for dim in dims)
        own = piece.sum(dims, keepdim=True).double()
        if has_squares:
            distance = own / own_count - total / max(count, 1)
            squares = squares + distance.square() * (count * own_count / (count + own_count))
            squares = squares + piece.var(dims, correction=0, keepdim=True).double() * own_count
        count, total = count + own_count, total + own
    return count, total / count, squares


def _variance(pieces: Pieces, dims: list[int], correction: float) -> torch.Tensor:
    count, _, squares = _moments(pieces, dims, has_squares=True)
    return squares / max(count - correction, 0)


def _select(name: str, k: object, is_largest: bool, axis: int, pieces: Pieces) -> list[torch.Tensor]:
    """The extreme values, and their positions."""

    def select(values: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        if isinstance(k, int):
            found = values.topk(min(k, values.shape[axis]), axis, is_largest)
        else:
            found = (torch.max if name.endswith("max") else torch.min)(values, axis, keepdim=True)
        return found.values, found.indices

    best: list[torch.Tensor] = []
    start = 0
    for piece in pieces:
        values, places = select(piece)
        places, start = places + start, start + piece.shape[axis]
        if best:
            values, chosen = select(torch.cat([best[0], values], axis))
            places = torch.cat([best[1], places], axis).gather(axis, chosen)
        best = [values, places]
    return best[1:] if name.startswith("arg") else best
