"""Copies between the host and an accelerator: any number of tensors in one pinned buffer, with one copy.

Each copy has a new buffer. PyTorch's allocator of pinned memory reuses one only after its copy has ended.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch

from evershard._torch.compat.pinning import host_bytes

#: Vectorized kernels need aligned operands.
_ALIGNMENT = 64


@functools.cache
def module_of(device: torch.device) -> Any:
    """Such as ``torch.cuda``."""
    return getattr(torch, device.type, None)


def selected(device: torch.device) -> contextlib.AbstractContextManager[None]:
    """Makes it the calling thread's device. Otherwise even a wait makes CUDA create a context on the first GPU."""
    select = getattr(module_of(device), "device", None)
    return contextlib.nullcontext() if select is None else select(device)


def has_events(device: torch.device) -> bool:
    return hasattr(module_of(device), "Event")


@functools.cache
def has_streams(device: torch.device) -> bool:
    module = module_of(device)
    return device.type != "cpu" and all(hasattr(module, name) for name in ("Stream", "stream", "current_stream"))


def current_stream(device: torch.device) -> torch.Stream:
    """That of the calling thread. The device may not be the current one."""
    return module_of(device).current_stream(device)


def is_capturing(device: torch.device) -> bool:
    """Whether the current stream records a CUDA graph."""
    with selected(device):
        return bool(getattr(module_of(device), "is_current_stream_capturing", bool)())


class Event:
    """The end of the work that the current stream has been given so far. Any thread may call the methods."""

    def __init__(self, device: torch.device):
        self._device = device
        self._stream = current_stream(device) if has_streams(device) else None
        self._event = module_of(device).Event()
        self._event.record(*([] if self._stream is None else [self._stream]))

    @classmethod
    def for_other_streams(cls, device: torch.device) -> Event | None:
        """None if the device has no streams, so that nothing needs `share`."""
        return cls(device) if has_streams(device) else None

    def share(self, tensors: Sequence[torch.Tensor]) -> None:
        """Lets the current stream read tensors that this work has made, without a wait on the host.

        The allocator would otherwise reuse their memory as soon as their own stream is done with it.
        """
        if (stream := current_stream(self._device)) != self._stream:
            stream.wait_event(self._event)
            for tensor in tensors:
                tensor.record_stream(stream)

    def wait(self) -> None:
        with selected(self._device):
            self._event.synchronize()

    def is_reached(self) -> bool:
        with selected(self._device):
            return bool(self._event.query())


@functools.cache
def _can_pin(device: torch.device) -> bool:
    # MPS shares the host's memory.
    return device.type != "mps" and has_events(device)


@functools.cache
def _dtype_of(dtype: np.dtype) -> torch.dtype:
    return torch.from_numpy(np.empty(0, dtype)).dtype


def upload(arrays: Sequence[np.ndarray], device: torch.device) -> list[torch.Tensor]:
    """The arrays as tensors, without a wait. On the CPU they share the arrays' memory, and elsewhere one storage."""
    if device.type == "cpu":
        return [torch.from_numpy(array) for array in arrays]
    starts = [0, *itertools.accumulate(-(-array.nbytes // _ALIGNMENT) * _ALIGNMENT for array in arrays)]
    # A lookup with gradients may use what was sent in inference mode.
    with torch.inference_mode(False) if torch.is_inference_mode_enabled() else contextlib.nullcontext():
        staged = host_bytes(max(starts[-1], _ALIGNMENT), _can_pin(device))
        memory = staged.numpy()
        for array, start in zip(arrays, starts):
            np.ndarray(array.shape, array.dtype, memory, start)[...] = array
        sent = staged.to(device, non_blocking=_can_pin(device))
        typed = {dtype: sent.view(_dtype_of(dtype)) for dtype in {array.dtype for array in arrays}}
        firsts = [start // array.itemsize for array, start in zip(arrays, starts)]
        flat = [typed[array.dtype][first : first + array.size] for array, first in zip(arrays, firsts)]
        return [one if array.ndim == 1 else one.view(array.shape) for one, array in zip(flat, arrays)]


class Shipment:
    """Arrays that go to a device together, when the first is needed.

    Any thread may add to it. Only the thread that computes knows the stream, so that one starts the copy.
    Each later `take` may be on another stream.
    """

    def __init__(self, device: torch.device):
        self.device = device
        self._arrays: list[np.ndarray] = []
        self._sent: list[torch.Tensor] = []
        #: For each of `_sent`, the end of its copy.
        self._arrivals: list[Event | None] = []

    @property
    def has_left(self) -> bool:
        """Whether further arrays would need another copy."""
        return bool(self._sent)

    def add(self, *arrays: np.ndarray) -> slice:
        """Returns the place for `take`."""
        self._arrays += arrays
        return slice(len(self._arrays) - len(arrays), len(self._arrays))

    def take(self, place: slice) -> list[torch.Tensor]:
        if len(self._sent) < place.stop:
            sent = upload(self._arrays[len(self._sent) :], self.device)
            self._arrivals += [Event.for_other_streams(self.device)] * len(sent)
            self._sent += sent
        # The arrays of one `add` leave together.
        if (arrival := self._arrivals[place.start]) is not None:
            arrival.share(self._sent[place])
        return self._sent[place]


class Download:
    """Starts to copy the present values of tensors to the host. Those on the host are not copied."""

    def __init__(self, tensors: Sequence[torch.Tensor]):
        self._tensors = list(tensors)
        #: The positions of those that are copied.
        self.copied = [at for at, tensor in enumerate(tensors) if not tensor.is_cpu]
        self._events: list[Event] = []
        for device in {tensors[at].device for at in self.copied}:
            places = [at for at in self.copied if tensors[at].device == device]
            for at, tensor in zip(places, self._start([tensors[at] for at in places], device)):
                self._tensors[at] = tensor

    def result(self) -> list[torch.Tensor]:
        """Waits for the copy, once for each device. Any thread may call this."""
        for event in self._events:
            event.wait()
        self._events = []
        return self._tensors

    def _start(self, tensors: list[torch.Tensor], device: torch.device) -> list[torch.Tensor]:
        # With the widest dtypes first, each tensor starts at a multiple of its element size.
        by_dtype: dict[torch.dtype, list[int]] = {}
        for at in sorted(range(len(tensors)), key=lambda at: -tensors[at].element_size()):
            if tensors[at].numel():
                by_dtype.setdefault(tensors[at].dtype, []).append(at)
        arriving = [torch.empty(0, dtype=one.dtype, device="cpu") for one in tensors]
        if by_dtype:
            parts = [torch.cat([tensors[at].detach().reshape(-1) for at in places]) for places in by_dtype.values()]
            packed = torch.cat([one.view(torch.uint8) for one in parts]) if parts[1:] else parts[0].view(torch.uint8)
            staged = host_bytes(len(packed), _can_pin(device))
            staged.copy_(packed, non_blocking=_can_pin(device))
            if _can_pin(device):
                self._events.append(Event(device))
            start = 0
            for at in (at for places in by_dtype.values() for at in places):
                end = start + tensors[at].numel() * tensors[at].element_size()
                arriving[at], start = staged[start:end].view(tensors[at].dtype), end
        return [values.view(tensor.shape) for values, tensor in zip(arriving, tensors)]


def download(tensors: Sequence[torch.Tensor]) -> list[torch.Tensor]:
    """The tensors on the host."""
    return Download(tensors).result()
