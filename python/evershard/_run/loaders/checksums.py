"""Checksums by which a restart recognizes the batches that it has trained. They are a stored format."""

from __future__ import annotations

import dataclasses
import zlib
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch

#: Of longer arrays and lists, evenly spaced parts count.
_ELEMENTS_MAX, _ITEMS_MAX = 1024, 32
_DEPTH_MAX = 6


def checksum(value: Any, reads_device: bool, depth: int = 0) -> int:
    """Objects of unknown classes do not count, because they may hold addresses or times."""
    if type(value) is torch.Tensor:
        if value.layout != torch.strided or value.is_nested or value.is_meta or not (value.is_cpu or reads_device):
            return 0
        try:
            value = value.detach().cpu().numpy()
        except (TypeError, RuntimeError):
            return 0
    if isinstance(value, (np.ndarray, np.generic)):
        some = np.asarray(value)
        some = some if some.size <= _ELEMENTS_MAX else some.flat[:: some.size // _ELEMENTS_MAX | 1]
        if some.dtype.kind not in "OVT":
            return zlib.crc32(some.tobytes(), value.size & 0xFFFFFFFF)
        value = some.ravel().tolist()
    if type(value) in (bool, int, float, str, bytes, range):
        return zlib.crc32(ascii(value).encode())
    if depth == _DEPTH_MAX:
        return 0
    parts = _parts(value)
    sums = [checksum(one, reads_device, depth + 1) for one in parts[:: len(parts) // _ITEMS_MAX + 1]]
    return zlib.crc32(repr(sums).encode(), len(parts))


def _parts(value: Any) -> Any:
    if isinstance(value, (list, tuple)):
        return value
    if isinstance(value, Mapping):
        return [value[key] for key in sorted((key for key in value if isinstance(key, (str, int))), key=str)]
    if dataclasses.is_dataclass(value):
        return [getattr(value, field.name, None) for field in dataclasses.fields(value)]
    if type(value).__name__ == "KeyedJaggedTensor":
        return [value.values()]
    return [value.to_numpy()] if type(value).__module__.startswith("pandas") and hasattr(value, "to_numpy") else []
