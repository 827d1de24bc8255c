"""Wraps the two halves of ``clip_grad_norm_``, which see the stored rows in place of a table's gradient.

One tensor subclass among the gradients would make PyTorch handle all of them one by one. On the host, the result has
the same bits. On an accelerator, all tables of one width count as one tensor.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import torch
from torch.compiler import is_compiling

from evershard._torch.device import matrices
from evershard._torch.grad.gradient import Gradient, placed_rows, reading_scalars_once
from evershard._torch.grad.handle import Handle
from evershard.timing import OPERATIONS, Span


class _Holder(NamedTuple):
    """Stands for a parameter."""

    grad: torch.Tensor


def norm_of_rows(original: Any, tensors: Any, norm_type: Any = 2.0, *args: Any, **kwargs: Any) -> Any:
    """Rows of zeros change no norm of a positive order."""
    if not is_compiling() and type(tensors) is list and Gradient in map(type, tensors) and float(norm_type) > 0:
        with Span(OPERATIONS):
            if {torch.Tensor, Gradient}.issuperset(map(type, tensors)):
                if placed := placed_rows([one for one in tensors if _has_home(one)]):
                    tensors = [*(one for one in tensors if not _has_home(one)), *matrices(placed)]
                tensors = [one.source.values if _is_on_host(one) and one.source.is_sparse else one for one in tensors]
    return original(tensors, norm_type, *args, **kwargs)


def scale_rows(original: Any, parameters: Any, max_norm: Any, total_norm: Any, *args: Any, **kwargs: Any) -> Any:
    """All tables are scaled by one factor that nothing else can reach, so it is read from a device only once."""
    if is_compiling():
        return original(parameters, max_norm, total_norm, *args, **kwargs)
    if type(parameters) is list and Handle in map(type, parameters) and _is_host_number(total_norm):
        with Span(OPERATIONS):
            parameters = [_holder_of(one) if type(one) is Handle else one for one in parameters]
    elif type(parameters) is list and Handle in map(type, parameters) and type(total_norm) is torch.Tensor:
        with Span(OPERATIONS):
            grads: dict[int, Any] = {id(one): one.grad for one in parameters if type(one) is Handle}
            homed = {key: grad for key, grad in grads.items() if _has_home(grad)}
            if placed := placed_rows([*homed.values()]):
                parameters = [*(one for one in parameters if id(one) not in homed), *map(_Holder, matrices(placed))]
    with reading_scalars_once():
        return original(parameters, max_norm, total_norm, *args, **kwargs)


def _has_home(grad: object) -> bool:
    return type(grad) is Gradient and grad.source.home is not None


def _is_on_host(grad: Any) -> bool:
    """False for a rank's share of a gradient."""
    return type(grad) is Gradient and not grad.source.is_on_device


def _is_host_number(value: Any) -> bool:
    return type(value) is torch.Tensor and value.is_cpu and not value.dim()


def _holder_of(handle: Handle) -> Handle | _Holder:
    return _Holder(handle.stored_gradient.values) if _is_on_host(handle.grad) else handle
