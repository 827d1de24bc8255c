"""Keeps BatchNorm's ``num_batches_tracked`` exact beyond 2^24, where a float32 stops counting.

The counter's tensor stays at that limit. The rest is the sum of a second tensor, which is created then, and whose
elements fill one after another. So there is no carry, and the workers' changes can still be averaged.
"""

from __future__ import annotations

import contextlib
from typing import Any

import torch

from evershard.errors import UnknownTable

LIMIT, ELEMENTS = 1 << 24, 1024
SUFFIX = ".excess"


def is_counter(name: str, values: torch.Tensor) -> bool:
    return name.endswith("num_batches_tracked") and not values.dim() and not values.is_meta


def split(count: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """The values of both tensors."""
    parts = (count.cpu().double() - LIMIT * torch.arange(1 + ELEMENTS, device="cpu")).clamp(0, LIMIT).float()
    return parts[0], parts[1:]


def join(values: torch.Tensor, excess: Any) -> torch.Tensor:
    return values.double() + torch.as_tensor(excess, device="cpu").double().sum()


def find_excess(tensor: Any, values: torch.Tensor) -> Any:
    """The second tensor, if `tensor` is a counter whose `values` need one."""
    if is_counter(tensor.name, values) and float(values) >= LIMIT:
        with contextlib.suppress(UnknownTable):
            return tensor.cluster.tensor(tensor.name + SUFFIX)
    return None


def completed(tensor: Any, values: torch.Tensor) -> torch.Tensor:
    """The whole of what was pulled from any tensor."""
    excess = find_excess(tensor, values)
    return values if excess is None else join(values, excess.pull())
