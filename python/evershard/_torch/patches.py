"""The PyTorch methods that Evershard wraps, because they have no hooks.

All behave as before for models without weights on a cluster.
"""

from __future__ import annotations

import functools
from typing import Any

import torch
from torch import nn

from evershard._torch.dense_layer import layers_of
from evershard._torch.exchange import loss_scaling
from evershard._torch.handle import Handle
from evershard._torch.optimizer import Optimizer
from evershard._torch.rows import Rows

_add_param_group = torch.optim.Optimizer.add_param_group
_requires_grad = nn.Module.requires_grad_
_GradScaler: Any = getattr(torch.amp, "GradScaler", None) or torch.cuda.amp.GradScaler
_scale = _GradScaler.scale


def install() -> None:
    """Installs the wrappers; idempotent."""
    _GradScaler.scale = _record_scale
    torch.optim.Optimizer.add_param_group = _add_local_parameters  # type: ignore[method-assign]
    nn.Module.requires_grad_ = _requires_grad_with_handles  # type: ignore[method-assign,assignment]


@functools.wraps(_add_param_group)
def _add_local_parameters(self: Any, param_group: Any) -> None:
    # A handle in a second optimizer would be unscaled twice, or cleared before its own step.
    if isinstance(param_group, dict) and not isinstance(self, Optimizer):
        given = param_group["params"]
        if not isinstance(given, set):
            given = [given] if isinstance(given, torch.Tensor) else given
            param_group["params"] = [
                entry
                for entry in given
                if not isinstance(entry[1] if type(entry) is tuple else entry, Handle)
            ]
    _add_param_group(self, param_group)


@functools.wraps(_requires_grad)
def _requires_grad_with_handles(self: Any, requires_grad: bool = True) -> Any:
    # Without convert() or an Optimizer, handles are not among the parameters that PyTorch visits.
    for module in self.modules():
        if isinstance(module, Rows):
            module._handle.requires_grad_(requires_grad)
        for layer in layers_of(module):
            for handle in layer.handles.values():
                handle.requires_grad_(requires_grad)
    return _requires_grad(self, requires_grad)


@functools.wraps(_scale)
def _record_scale(self: Any, outputs: Any) -> Any:
    if self.is_enabled():
        loss_scaling.set()
    return _scale(self, outputs)
