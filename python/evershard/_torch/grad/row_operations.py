"""How PyTorch's operations treat the rows of their operands, which decides whether they can run on a few at a time."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import torch

from evershard._torch.grad.remote import names

#: Without the underscores of operators, and of variants that work in place.
_POINTWISE = names(
    "abs absolute add and bitwise_and bitwise_not bitwise_or ceil clamp clamp_max clamp_min clip clone div divide eq "
    "exp expm1 floor ge gt invert isclose isfinite isinf isnan isneginf isposinf le lerp log log1p log2 log10 "
    "logical_and logical_not logical_or lt masked_fill maximum minimum mul multiply nan_to_num ne neg or pow radd rdiv "
    "reciprocal relu rmul round rpow rsqrt rsub rtruediv sigmoid sign sqrt square sub subtract tanh true_divide "
    "truediv where bfloat16 bool cpu cuda double float half int long to"
)
_ONLY_IN_PLACE = names("copy fill zero setitem iadd isub imul idiv itruediv ipow")
#: The positional parameters after the input, for operations along dimensions. Those that keep the shape come last.
_PARAMETERS = {
    **dict.fromkeys(names("sum mean any all amax amin max min argmax argmin logsumexp count_nonzero"), "dim keepdim"),
    **dict.fromkeys(names("linalg_norm linalg_vector_norm"), "ord dim keepdim"),
    **dict.fromkeys(names("std var"), "dim unbiased keepdim"),
    "norm": "p dim keepdim",
    "topk": "k dim largest sorted",
    "cosine_similarity": "x2 dim eps",
    "normalize": "p dim eps",
    **dict.fromkeys(names("softmax log_softmax"), "dim"),
    "renorm": "p dim maxnorm",
}
_DEFAULT_DIM = {"topk": -1, "cosine_similarity": 1}


class Operation(NamedTuple):
    """Axes count from the end, as in broadcasting."""

    #: Of the rows in each operand, by its ``id()``. An operand without one is the same for all rows.
    axes: dict[int, int]
    #: The dimensions that it works along.
    dims: frozenset[int] = frozenset()
    #: Its arguments by name, if it has any dimensions.
    options: Mapping[str, object] = {}
    #: How many dimensions its operands have together, if it works along any.
    rank: int = 0
    #: Of the rows in the result, if it is a product.
    product_axis: int | None = None

    def result_axis(self, axis: int, has_lost_dims: bool) -> int:
        """For an operation that does not work along `axis`, that of the rows."""
        if self.product_axis is not None:
            return self.product_axis
        return axis + sum(dim > axis for dim in self.dims) * has_lost_dims


def classify(
    name: str, args: Sequence[object], kwargs: Mapping[str, object], large: torch.Tensor, axis: int
) -> Operation | None:
    """None if the operation is unknown, or needs all rows of `large` at once. They lie along `axis`."""
    name = name.strip("_")
    tensors = [one for one in (*args, *kwargs.values()) if isinstance(one, torch.Tensor)]
    if not args or kwargs.get("out") is not None or kwargs.get("inplace"):
        return None
    if name == "setitem" and args[1] is not Ellipsis:
        return None
    if name in ("matmul", "mm", "mv", "linear", "cdist"):
        return _product(name, args, kwargs, large, axis)
    if name == "to":
        tensors = tensors[:1]
    axes = {id(one): axis for one in tensors if one.dim() >= -axis and one.shape[axis] != 1}
    if name in _POINTWISE or name in _ONLY_IN_PLACE or (name in ("max", "min") and len(tensors) > 1):
        # With only a condition, it returns positions.
        return None if name == "where" and len(args) + len(kwargs) == 1 else Operation(axes)
    if name not in _PARAMETERS or "axis" in kwargs or "keepdims" in kwargs:
        return None
    options = {**dict(zip(_PARAMETERS[name].split(), args[1:])), **kwargs}
    if isinstance(options.get("dim"), bool):
        options["unbiased"] = options.pop("dim")
    rank = max(one.dim() for one in tensors)
    given = options.get("dim", _DEFAULT_DIM.get(name))
    listed = [given] if isinstance(given, int) else given or range(rank)
    if not isinstance(listed, (list, tuple, range)) or not all(-rank <= dim < rank for dim in listed):
        return None
    dims = frozenset(dim % rank - rank for dim in listed)
    # It scales each slice of its dimension.
    return Operation(axes, frozenset(range(-rank, 0)) - dims if name == "renorm" else dims, options, rank)


def _product(
    name: str, args: Sequence[object], kwargs: Mapping[str, object], large: torch.Tensor, axis: int
) -> Operation | None:
    first, second = (*args, None)[:2]
    if not (isinstance(first, torch.Tensor) and isinstance(second, torch.Tensor)) or first is second:
        return None
    axes = {id(large): axis}
    if large is first and axis == -2:
        return Operation(axes, product_axis=-2 if second.dim() > 1 else -1)
    if large is not second or large.dim() < 2 or axis != (-2 if name in ("linear", "cdist") else -1):
        return None
    if name == "linear" and isinstance(bias := (*args[2:], kwargs.get("bias"))[0], torch.Tensor) and bias.numel() > 1:
        axes[id(bias)] = -1
    return Operation(axes, product_axis=-1)
