"""The checksum of a frozen tensor, which is a stored format. The tensor's own device computes nearly all of it.

A *fold* replaces each page with the wrapping sum of its signed 32-bit words times fixed, random 64-bit weights. However
two pages differ, their sums are equal with a probability of at most 2**-33. The sums are folded again until less than a
page is left. BLAKE2b gets the size, what each fold has left over, and that remainder.
"""

from __future__ import annotations

import functools
import hashlib
from collections.abc import Sequence

import numpy as np
import torch

from evershard._local_state import devices
from evershard._local_state.layout import TENSORS

_PAGE_BYTES = 4096
_WEIGHTS = np.frombuffer(hashlib.shake_128(b"evershard frozen").digest(2 * _PAGE_BYTES), "<i8")
#: A device folds this many pages at a time, in up to four times their size of temporary memory.
_DEVICE_PAGES = 4096


def is_supported(tensor: torch.Tensor) -> bool:
    """Whether its values are plain bytes at an address, on a device that can fold them."""
    if type(tensor) not in TENSORS or tensor.layout != torch.strided:
        return False
    if tensor.is_quantized or tensor.is_nested or tensor.is_complex() or tensor.is_neg():
        return False
    if tensor.is_cpu:
        return tensor.data_ptr() != 0
    is_aligned = tensor.storage_offset() * tensor.element_size() % 4 == 0
    return is_aligned and tensor.device.type == devices.accelerator() != "mps"


def size_of(tensor: torch.Tensor) -> int:
    return tensor.numel() * tensor.element_size()


def flat(tensor: torch.Tensor) -> torch.Tensor:
    """Its bytes, on its device. Those of a contiguous tensor are not copied."""
    return tensor.detach().contiguous().view(-1).view(torch.uint8)


def checksums_of(tensors: Sequence[torch.Tensor]) -> list[str]:
    """It waits once for each device."""
    found: dict[int, str] = {}
    for device in dict.fromkeys(one.device for one in tensors):
        places = [at for at, one in enumerate(tensors) if one.device == device]
        some = [tensors[at] for at in places]
        remains = [*map(remains_on_host, some)] if device.type == "cpu" else _fetch_remains(some)
        for at, remainder in zip(places, remains):
            size = size_of(tensors[at]).to_bytes(8, "little")
            found[at] = hashlib.blake2b(size + remainder, digest_size=16).hexdigest()
    return [found[at] for at in range(len(tensors))]


def remains_on_host(tensor: torch.Tensor) -> bytes:
    data = flat(tensor).numpy()
    remains = b""
    while end := len(data) - len(data) % _PAGE_BYTES:
        remains += data[end:].tobytes()
        pages = data[:end].view("<i4").reshape(-1, len(_WEIGHTS))
        data = np.einsum("ij,j->i", pages, _WEIGHTS).view(np.uint8)
    return remains + data.tobytes()


def remains_on_device(data: torch.Tensor) -> torch.Tensor:
    """What the folds leave of these bytes. It does not wait."""
    weights = _weights_on(data.device)
    parts = []
    while end := len(data) - len(data) % _PAGE_BYTES:
        parts.append(data[end:])
        pages = data[:end].view(torch.int32).view(-1, len(weights))
        data = torch.cat([(some * weights).sum(1) for some in pages.split(_DEVICE_PAGES)]).view(torch.uint8)
    return torch.cat([*parts, data])


@functools.cache
def _weights_on(device: torch.device) -> torch.Tensor:
    return torch.from_numpy(_WEIGHTS.copy()).to(device)


def _fetch_remains(tensors: Sequence[torch.Tensor]) -> list[bytes]:
    remains = [remains_on_device(flat(one)) for one in tensors]
    return [one.numpy().tobytes() for one in torch.cat(remains).cpu().split([*map(len, remains)])]
