"""Keeps a copy of a state's tensors on their device, so that only a commit pays for the transfer to the host."""

from __future__ import annotations

import threading
from collections.abc import Callable

import numpy as np
import torch

from evershard._local_state import devices
from evershard._torch.compat import private
from evershard._torch.compat.pinning import host_bytes
from evershard._torch.device import bus


class DeviceCopy:
    """Has the tensors of the last `take`. Any thread may call `fetch`."""

    def __init__(self) -> None:
        #: Counts the calls of `take`.
        self.number = 0
        self._lock = threading.Lock()
        self._host = torch.empty(0, dtype=torch.uint8, device="cpu")
        self._memory: torch.Tensor | None = None
        self._forms: list[tuple[torch.device, torch.dtype, torch.Size]] = []
        #: For each of `_forms`: its place in `_memory`, and its bytes in `_host`. Empty if the device has no room.
        self._places: list[tuple[torch.Tensor, np.ndarray]] = []
        self._wait: Callable[[], None] = lambda: None

    def take(self, parts: list[np.ndarray | torch.Tensor]) -> list[int]:
        """Replaces the accelerator's tensors with buffers that `fetch` fills, and returns their positions.

        It replaces none if they are on several devices, or would take much of the free memory.
        """
        found = devices.on_accelerator(parts)
        forms = [(one.device, one.dtype, one.shape) for one in found.values()]
        with self._lock:
            self.number += 1
            if forms != self._forms:
                self._lay_out(list(found.values()))
                self._forms = forms
            if self._memory is None:
                return []
            private.copy_each([target for target, _ in self._places], list(found.values()))
            for at, (_, buffer) in zip(found, self._places):
                parts[at] = buffer
            self._wait = devices.wait_for(self._memory.device)
        return list(found)

    def fetch(self, number: int) -> None:
        """Fills the buffers of this `take`. They keep their bytes until the next call."""
        with self._lock:
            if number != self.number:
                raise RuntimeError("a later tick has overwritten the device's copy of the local state")
            if self._memory is not None:
                self._wait()
                with bus.selected(self._memory.device):
                    self._host.copy_(self._memory)

    def _lay_out(self, tensors: list[torch.Tensor]) -> None:
        self._memory, self._places, self._forms = None, [], []
        if len({one.device for one in tensors}) != 1:
            return
        spans, total = devices.lay_out(tensors)
        with torch.inference_mode(False):
            if (memory := devices.spare_bytes(tensors[0].device, total)) is None:
                return
            self._host = host_bytes(total, is_pinned=True)[:total]
            host = self._host.numpy()
            self._places = [(memory[at].view(one.dtype).view(one.shape), host[at]) for one, at in zip(tensors, spans)]
        self._memory = memory
