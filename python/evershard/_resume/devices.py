"""Moves a state between an accelerator and the host."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch

from evershard._torch.device import module_of

#: Each tensor in the pinned buffer starts at a multiple of this, which suits every dtype.
_ALIGNMENT = 16


def accelerator() -> str | None:
    """The type of this host's accelerator."""
    if hasattr(torch, "accelerator") and torch.accelerator.is_available():
        return getattr(torch.accelerator.current_accelerator(), "type", None)
    return "cuda" if torch.cuda.is_available() else None


def restored(tensor: torch.Tensor, device_type: str) -> torch.Tensor:
    """Each rank has a device of its own, so a state has only the type."""
    return tensor.to(device_type) if device_type != "cpu" and device_type == accelerator() else tensor


class Staging:
    """One pinned buffer, so that a state of any number of tensors costs one wait for each device."""

    def __init__(self) -> None:
        self._buffer = torch.empty(0, dtype=torch.uint8, device="cpu")

    def fetch(self, lists: Sequence[list[np.ndarray | torch.Tensor]]) -> None:
        """Replaces the tensors that are on the accelerator with their bytes, which last until the next call."""
        found = [
            (parts, at, part)
            for parts in lists
            for at, part in enumerate(parts)
            if isinstance(part, torch.Tensor) and not part.is_cpu and part.numel()
        ]
        # MPS shares the host's memory, and cannot pin any.
        kind = accelerator() if found else None
        found = [one for one in found if one[2].device.type == kind != "mps"]
        sizes = [tensor.numel() * tensor.element_size() for _, _, tensor in found]
        starts = np.cumsum([0, *(-(-size // _ALIGNMENT) * _ALIGNMENT for size in sizes)]).tolist()
        if len(self._buffer) < starts[-1]:
            with torch.inference_mode(False):
                self._buffer = torch.empty(starts[-1], dtype=torch.uint8, device="cpu", pin_memory=True)
        for (parts, at, tensor), start, size in zip(found, starts, sizes):
            target = self._buffer[start : start + size]
            target.view(tensor.dtype).view(tensor.shape).copy_(tensor.detach(), non_blocking=True)
            parts[at] = target.numpy()
        for device in {tensor.device for _, _, tensor in found}:
            module_of(device).synchronize(device)
