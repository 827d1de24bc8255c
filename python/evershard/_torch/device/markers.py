"""Finds out how far a device has got with its work, which the host has only queued."""

from __future__ import annotations

import collections

import torch

from evershard._torch.device import bus

#: A step waits for its device long before it has this many markers.
_MARKERS_MAX = 1024


class Markers:
    """Numbers that stand in the queue of a device. On the CPU, and on a device without events, there are none."""

    def __init__(self, device: torch.device):
        self._device = device
        self.is_active = device.type != "cpu" and bus.has_events(device)
        self._queued: collections.deque[tuple[int, bus.Event]] = collections.deque(maxlen=_MARKERS_MAX)

    def add(self, number: int) -> None:
        """Puts it behind the work of the current stream, without a wait."""
        if not self.is_active:
            return
        # Any thread may start a collective.
        with bus.selected(self._device):
            # An event inside a CUDA graph cannot be queried.
            if not bus.is_capturing(self._device):
                self._queued.append((number, bus.Event(self._device)))

    def first_unreached(self) -> int | None:
        """Any thread may call this. It would break the capture of a CUDA graph, so ask only when training is stuck."""
        return next((number for number, event in self._queued.copy() if not _is_reached(event)), None)


def _is_reached(event: bus.Event) -> bool:
    try:
        return event.is_reached()
    except RuntimeError:
        # The device has failed.
        return False
