"""Sends the offsets and weights of all bags of a model's call to the device in one copy.

The inputs that had them in the last call go there at the first lookup. A lookup uses its part only if the host still
has the values that were sent.
"""

from __future__ import annotations

import collections
import contextlib
from collections.abc import Collection

import torch

from evershard._torch.device import bus
from evershard._torch.device.inputs import Inputs, Path

_DTYPES = (torch.int64, torch.int32, torch.float32, torch.float16)
#: An input is sent if the lookups use at least this fraction of it. It may be a whole dataset.
_USED_MIN = 1 / 8


class Operands:
    """Those of one call.

    Args:
        expected: the last call's `used`.
    """

    def __init__(self, inputs: Inputs, expected: Collection[Path], device: torch.device):
        self._device = device
        self._inputs: dict[Path, torch.Tensor] = {}
        self._addresses: list[tuple[Path, int, int]] = []
        for path, one in inputs.arrays().items():
            if type(one) is torch.Tensor and one.is_cpu and one.dtype in _DTYPES:
                # A tensor of `torch.func` has no address.
                with contextlib.suppress(RuntimeError):
                    self._addresses.append((path, one.data_ptr(), _end(one)))
                    self._inputs[path] = one
        paths = [path for path in expected if path in self._inputs]
        kept = [self._inputs[path].clone(memory_format=torch.contiguous_format) for path in paths]
        self._shipment = bus.Shipment(device)
        self._sent = {path: (one, self._shipment.add(one.numpy())) for path, one in zip(paths, kept)}
        self._counts: collections.Counter[Path] = collections.Counter()

    @property
    def used(self) -> list[Path]:
        """The inputs to send in the next call."""
        return [path for path, count in self._counts.items() if count >= _USED_MIN * self._inputs[path].numel()]

    def find(self, tensor: torch.Tensor, device: torch.device) -> torch.Tensor | None:
        """The values of a host tensor on the device, if they have been sent."""
        start, end = tensor.data_ptr(), _end(tensor)
        for path, first, last in self._addresses if device == self._device and tensor.numel() else ():
            whole = self._inputs[path] if first <= start and end <= last else None
            if whole is None or whole.dtype != tensor.dtype or not (whole is tensor or whole.is_contiguous()):
                continue
            self._counts[path] += tensor.numel()
            # The program may have changed the input's shape since.
            if path not in self._sent or self._sent[path][0].shape != whole.shape:
                return None
            kept, place = self._sent[path]
            (sent,) = self._shipment.take(place)
            if whole is not tensor:
                shape, stride, offset = tensor.shape, tensor.stride(), (start - first) // tensor.element_size()
                kept, sent = (one.as_strided(shape, stride, one.storage_offset() + offset) for one in (kept, sent))
            return sent if torch.equal(kept, tensor) else None
        return None


def _end(tensor: torch.Tensor) -> int:
    """The address after its last element."""
    last = sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride()))
    return tensor.data_ptr() + (last + 1) * tensor.element_size()
