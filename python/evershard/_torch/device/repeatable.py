"""PyTorch's lookups, with gradients that have the same bits in every run on a GPU.

CUDA adds with atomics, and so in any order, in the backward passes of ``index_select``, of bags with ``mode="max"``,
and of ``embedding`` if the weight has few rows. A lookup's weight has only its distinct rows. The backward passes of
other bags and of ``weight[ids]`` sort the ids and add in a fixed order, so these functions use those.
"""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch.autograd.function import FunctionCtx
from torch.nn import functional

from evershard._torch.compat import private

#: CUDA's kernel for bags has 32-bit positions in the gradient.
_VALUES_MAX = 1 << 30


def embedding(
    input: torch.Tensor,
    weight: torch.Tensor,
    padding_idx: int | None = None,
    max_norm: float | None = None,
    norm_type: float = 2.0,
    scale_grad_by_freq: bool = False,
    sparse: bool = False,
) -> torch.Tensor:
    """``functional.embedding``. `padding_idx` is not negative."""
    if sparse or not _may_vary(input, weight):
        return functional.embedding(input, weight, padding_idx, max_norm, norm_type, scale_grad_by_freq, sparse)
    if max_norm is not None:
        functional.embedding(input, weight.detach(), None, max_norm, norm_type)
    return _Gather.apply(weight, input, padding_idx, scale_grad_by_freq)


def embedding_bag(
    input: torch.Tensor, weight: torch.Tensor, offsets: torch.Tensor | None = None, **options: object
) -> torch.Tensor:
    """``functional.embedding_bag``."""
    if options.get("mode") != "max" or not _may_vary(input, weight):
        return functional.embedding_bag(input, weight, offsets, **options)
    # This checks the arguments and applies ``max_norm``.
    bags = len(functional.embedding_bag(input, weight.detach(), offsets, **options))
    has_last = offsets is not None and len(offsets) > bags
    starts = torch.arange(bags, device=input.device) * input.shape[-1] if offsets is None else offsets
    padding = options.get("padding_idx")
    sizes, largest = private.bag_maxima(weight.detach(), input.reshape(-1), starts, has_last, padding)
    columns = torch.arange(weight.shape[1], device=weight.device)
    return weight[largest[:bags], columns].masked_fill(sizes[:bags, None] == 0, 0)


def index_select(input: torch.Tensor, dim: int, index: torch.Tensor, **options: object) -> torch.Tensor:
    """``torch.index_select`` of a matrix's rows."""
    if options or index.dim() > 1 or not _may_vary(index, input):
        return torch.index_select(input, dim, index, **options)
    return _Gather.apply(input, index.reshape(-1), None, False)


#: By the function of PyTorch that each stands for.
REPLACEMENTS: dict[object, Callable[..., torch.Tensor]] = {
    functional.embedding: embedding,
    functional.embedding_bag: embedding_bag,
    torch.index_select: index_select,
    torch.Tensor.index_select: index_select,
}


def _may_vary(ids: torch.Tensor, weight: torch.Tensor) -> bool:
    # Older versions of PyTorch have no bags on MPS.
    is_gpu = not (weight.is_cpu or weight.is_mps)
    return is_gpu and weight.requires_grad and torch.is_grad_enabled() and ids.numel() > 0


class _Gather(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: FunctionCtx, weight: torch.Tensor, ids: torch.Tensor, padding: int | None, is_mean: bool
    ) -> torch.Tensor:
        ctx.save_for_backward(ids)
        ctx.options = (len(weight), padding, is_mean)
        return functional.embedding(ids, weight)

    @staticmethod
    def backward(ctx: FunctionCtx, grad: torch.Tensor) -> tuple[torch.Tensor, None, None, None]:
        rows, padding, is_mean = ctx.options
        ids = ctx.saved_tensors[0].reshape(-1)
        sums = _SumByRow.apply(grad.reshape(len(ids), -1), ids, rows, padding)
        if is_mean:
            counts = _SumByRow.apply(torch.ones(len(ids), 1, dtype=torch.float32, device=ids.device), ids, rows, None)
            sums = (sums / counts.clamp_min(1)).to(sums.dtype)
        return sums, None, None, None


class _SumByRow(torch.autograd.Function):
    """Adds each row of `values` to the row of its id. The padding row stays zero."""

    @staticmethod
    def forward(
        ctx: FunctionCtx, values: torch.Tensor, ids: torch.Tensor, rows: int, padding: int | None
    ) -> torch.Tensor:
        ctx.save_for_backward(ids)
        ctx.padding = padding
        most = max(_VALUES_MAX // values.shape[1], 1)
        total = private.sum_by_row(values[:most], ids[:most], rows, padding)
        for start in range(most, len(ids), most):
            total += private.sum_by_row(values[start : start + most], ids[start : start + most], rows, padding)
        return total

    @staticmethod
    def backward(ctx: FunctionCtx, grad: torch.Tensor) -> tuple[torch.Tensor, None, None, None]:
        (ids,) = ctx.saved_tensors
        values = _Gather.apply(grad, ids, None, False)
        return values if ctx.padding is None else values.masked_fill(ids[:, None] == ctx.padding, 0), None, None, None
