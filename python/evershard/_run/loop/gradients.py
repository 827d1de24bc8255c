"""Reads the gradients that a run's optimizer has not applied. This waits for the device, so no usual step does it."""

from __future__ import annotations

import torch

from evershard._torch.compat import private
from evershard._torch.grad import Remote, SparseRows
from evershard._torch.optim import Optimizer


def are_zero(optimizer: Optimizer) -> bool:
    """Whether this rank has none left, however the script has cleared them."""
    return not any(one.any() for one in _unapplied(optimizer))


def are_finite(optimizer: Optimizer) -> bool:
    values = (one.values if isinstance(one, SparseRows) else one for one in _unapplied(optimizer))
    return all(one.isfinite().all() for one in values)


def local_values(tensor: torch.Tensor) -> torch.Tensor:
    """This rank's numbers as a dense tensor. It uses no collective."""
    if private.is_dtensor(tensor):
        tensor = tensor.to_local()  # type: ignore[attr-defined]
    return private.stored_values(tensor)


def _unapplied(optimizer: Optimizer) -> list[SparseRows | torch.Tensor]:
    handles = [weight.handle for weight in optimizer.table_weights]
    found = [one.stored_gradient for one in handles if one.stored_gradient is not None and not one.is_applied]
    for group in optimizer.param_groups:
        gradients = [one.grad for one in group["params"] if not isinstance(one, Remote)]
        found += [local_values(one) for one in gradients if one is not None]
    return found
