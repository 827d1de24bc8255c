"""The parameter that represents a table or dense tensor in ``model.parameters()``.

Autograd and DDP see an ordinary empty parameter. Python code that reads ``.grad`` gets the gradient of the
rows that were used, so PyTorch's own clipping functions, ``GradScaler`` and ``zero_grad()`` apply to it.
"""

from __future__ import annotations

import warnings
from functools import cached_property
from typing import Any

import numpy as np
import torch
from torch import nn

from evershard._torch.accumulate import _added


class Handle(nn.Parameter):
    """Has no values, and carries the ``requires_grad``, dtype and device of weights on the cluster."""

    #: Hides ``Tensor.grad``: ``float32[len(ids), dim]``, or the shape of a dense tensor.
    grad: torch.Tensor | None = None
    #: The distinct ids of the rows of `grad`; None for a dense tensor.
    ids: np.ndarray | None = None
    #: Whether an optimizer step has used `grad` since it was last added to.
    is_applied = False

    @cached_property
    def like(self) -> torch.Tensor:
        """A plain empty tensor of the same dtype and device, which is faster to use."""
        with torch.inference_mode(False):
            return self.new_empty(0)

    def accumulate(self, ids: np.ndarray | None, rows: np.ndarray) -> None:
        """Adds a gradient to `grad`, taking ownership of the arrays."""
        # zero_grad(set_to_none=False) leaves rows of zeros, which must not join the next step.
        if self.grad is not None and self.grad.any():
            sums = self.grad.detach().cpu().numpy()
            if ids is None or self.ids is None:
                rows = sums + rows
            else:
                ids, rows = _added(self.ids, sums, ids, rows)
        self.ids, self.grad, self.is_applied = ids, torch.as_tensor(rows, device=self.like.device), False

    def pending(self) -> np.ndarray | None:
        """The gradient that the next step pushes, if any."""
        if self.grad is None or (self.is_applied and self.ids is not None and not self.grad.any()):
            return None
        return self.grad.detach().cpu().numpy()

    def follow(self, convert: Any) -> None:
        """Applies the conversion of ``Module.to()``. The handle stays off the meta device."""
        like = convert(self.detach())
        self.data = torch.empty(0, dtype=like.dtype, device="cpu" if like.is_meta else like.device)
        self.__dict__.pop("like", None)
        # The hidden gradient must have the parameter's dtype.
        torch.Tensor.grad.__set__(self, None)  # type: ignore[union-attr]

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is torch.autograd.grad:
            raise RuntimeError(
                "torch.autograd.grad cannot return the gradient of weights on the cluster: pass only "
                "parameters with numel() > 0, or call backward() with an evershard.torch.Optimizer"
            )
        result = torch._C._disabled_torch_function_impl(func, types, args, kwargs or {})
        if type(result) is torch.Tensor and result.grad_fn is not None:
            warnings.warn(
                "a computation over model.parameters() omits the weights on the cluster: for a penalty, "
                "use weight_decay= of the table's optimizer, or the rows that the module returns",
                stacklevel=2,
            )
        return result

    def __reduce_ex__(self, protocol: Any) -> Any:
        return Handle, (self.detach(), self.requires_grad)
