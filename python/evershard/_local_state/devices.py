"""Moves a state between an accelerator and the host."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import numpy as np
import torch

from evershard._torch.compat.pinning import host_bytes
from evershard._torch.device import bus, module_of, streams

#: Each tensor in the pinned buffer starts at a multiple of this, which suits every dtype.
_ALIGNMENT = 16
#: A snapshot takes at most this share of the device's free memory, because the model may need more later.
_FREE_SHARE = 0.25


def accelerator() -> str | None:
    """The type of this host's accelerator."""
    if torch.accelerator.is_available():
        return getattr(torch.accelerator.current_accelerator(), "type", None)
    return "cuda" if torch.cuda.is_available() else None


def device_of(device_type: str, home: torch.device | None = None) -> torch.device | None:
    """Where a saved tensor belongs, or None for the host. `home` is the model's device.

    Each rank has a device of its own, so a state has only the type.
    """
    if device_type == "cpu" or device_type != accelerator():
        return None
    return home if home is not None and home.type == device_type else torch.device(device_type)


def restored(tensor: torch.Tensor, device_type: str, may_wait: bool = False) -> torch.Tensor:
    """The default of `decode`: it moves each tensor at once, to the current device."""
    device = device_of(device_type)
    return tensor if device is None else tensor.to(device)


class Staging:
    """One pinned buffer, so that a state of any number of tensors costs one wait for each device."""

    def __init__(self) -> None:
        self._buffer = torch.empty(0, dtype=torch.uint8, device="cpu")
        self._snapshot: torch.Tensor | None = None
        self._stream: Any = None
        #: What ends the copies in flight.
        self.waits: dict[torch.device, Callable[[], None]] = {}

    def start(self, parts: list[np.ndarray | torch.Tensor], takes_snapshot: bool = False) -> list[int]:
        """Replaces the tensors that are on the accelerator with buffers, and returns their positions.

        From `wait` until the next call, the buffers have the values that the tensors have now. The device's later work
        queues behind the transfer, unless that reads a snapshot.
        """
        # A tick that has failed may have left a transfer.
        wait(self)
        if not (found := on_accelerator(parts)):
            return []
        spans, total = lay_out(found.values())
        first, *others = {tensor.device for tensor in found.values()}
        with torch.inference_mode(False):
            if len(self._buffer) < total:
                self._buffer = host_bytes(total, is_pinned=True)
            snapshot = self._snapshot_on(first, total) if takes_snapshot and not others else None
        target, memory = self._buffer if snapshot is None else snapshot, self._buffer.numpy()
        for (at, tensor), span in zip(found.items(), spans):
            target[span].view(tensor.dtype).view(tensor.shape).copy_(tensor.detach(), non_blocking=True)
            parts[at] = memory[span]
        if snapshot is None:
            self.waits = {device: wait_for(device) for device in (first, *others)}
        else:
            self._stream.wait_stream(bus.current_stream(first))
            with streams.apart(first, self._stream):
                self._buffer[:total].copy_(snapshot[:total], non_blocking=True)
                self.waits = {first: wait_for(first)}
        return list(found)

    def _snapshot_on(self, device: torch.device, size: int) -> torch.Tensor | None:
        if self._snapshot is None or self._snapshot.device != device or len(self._snapshot) < size:
            self._snapshot = None
            if bus.has_streams(device):
                self._snapshot = spare_bytes(device, size)
            if self._snapshot is not None:
                self._stream = module_of(device).Stream(device)
        return self._snapshot


def on_accelerator(parts: Sequence[np.ndarray | torch.Tensor]) -> dict[int, torch.Tensor]:
    """The parts that need a transfer, by position."""
    found = {
        at: one for at, one in enumerate(parts) if isinstance(one, torch.Tensor) and not one.is_cpu and one.numel()
    }
    # MPS shares the host's memory, and cannot pin any.
    kind = accelerator() if found else None
    return {at: tensor for at, tensor in found.items() if tensor.device.type == kind != "mps"}


def lay_out(tensors: Iterable[torch.Tensor]) -> tuple[list[slice], int]:
    """The place of each tensor in one buffer of bytes, and that buffer's size."""
    sizes = [tensor.numel() * tensor.element_size() for tensor in tensors]
    *starts, total = np.cumsum([0, *(-(-size // _ALIGNMENT) * _ALIGNMENT for size in sizes)]).tolist()
    return [slice(start, start + size) for start, size in zip(starts, sizes)], total


def spare_bytes(device: torch.device, size: int) -> torch.Tensor | None:
    """Memory on the device, or None if the model may need it."""
    module = module_of(device)
    # Another process may take the memory first, and some drivers cannot tell what is free.
    with contextlib.suppress(RuntimeError):
        if hasattr(module, "mem_get_info") and size <= _FREE_SHARE * module.mem_get_info(device)[0]:
            return torch.empty(size, dtype=torch.uint8, device=device)
    return None


def wait(*stagings: Staging) -> None:
    """Any thread may call this. Several must be in the order of their starts, and have taken no snapshot."""
    for call in {device: call for one in stagings for device, call in one.waits.items()}.values():
        call()
    for one in stagings:
        one.waits = {}


def read_beside(tensor: torch.Tensor) -> torch.Tensor:
    """Copies it to the host at once, without waiting for what the device has queued. Any thread may call this.

    That work may include a collective that waits for another rank, and it may write to the tensor during the copy.
    """
    device = tensor.device
    with bus.selected(device):
        if not bus.has_streams(device):
            return tensor.cpu()
        with streams.apart(device, module_of(device).Stream(device)):
            return tensor.cpu()


def wait_for(device: torch.device) -> Callable[[], None]:
    """A function that waits for what the current stream has been given so far."""
    return bus.Event(device).wait if bus.has_events(device) else functools.partial(_synchronize, device)


def _synchronize(device: torch.device) -> None:
    with bus.selected(device):
        module_of(device).synchronize(device)
