"""Finds out whether tensors on a device have changed, by reading them once. A fingerprint is never stored.

The stored checksum (checksums.py) needs 64-bit products, which PyTorch writes to the device's memory before it sums
them. The only operator that multiplies and sums integers in one pass is the product of 8-bit matrices. So a *fold* here
multiplies each row of 1,024 bytes with 8 fixed, random columns. The sums are exact, and however two rows differ, all 8
are equal with a probability of at most 2**-64. The sums are folded again until a few rows are left.
"""

from __future__ import annotations

import functools
import hashlib
import itertools
from collections.abc import Callable, Mapping

import numpy as np
import torch

from evershard._local_state import devices
from evershard._local_state.frozen import checksums
from evershard._torch.compat.local_state import multiply_bytes
from evershard._torch.device import bus

_ROW_BYTES = 1024
#: CUDA's product needs a multiple of 8 contiguous columns, more than 16 rows, and this alignment.
_COLUMNS = np.frombuffer(hashlib.shake_128(b"evershard fingerprint").digest(8 * _ROW_BYTES), np.int8).reshape(8, -1)
_ROWS_MIN = 17
_ALIGNMENT = 16
#: One product takes this many bytes, and needs a 32nd of them in temporary memory.
_PIECE_BYTES = 256 << 20
#: The host converts this many rows to floats at a time.
_HOST_ROWS = 256


class Fingerprints:
    """Those that some tensors have now. The devices compute them and send them to the host without a wait.

    `staging` must have no other use until the first call of `result`.
    """

    def __init__(self, tensors: Mapping[str, torch.Tensor], staging: devices.Staging):
        self.staging = staging
        #: The script may give a parameter other memory, and these keep the old.
        self._tensors = {name: one.detach() for name, one in tensors.items()}
        self._sizes: dict[str, int] = {}
        self._parts: list[np.ndarray | torch.Tensor] = []
        self._result: dict[str, bytes] | None = None
        for device in dict.fromkeys(one.device for one in tensors.values()):
            remains = {name: _remains_of(one) for name, one in self._tensors.items() if one.device == device}
            self._sizes.update({name: sum(map(len, some)) for name, some in remains.items()})
            self._parts.append(torch.cat(list(itertools.chain(*remains.values()))))
        staging.start(self._parts)

    def result(self) -> dict[str, bytes]:
        """Waits for the devices. Any thread may call this."""
        if self._result is None:
            devices.wait(self.staging)
            data = b"".join(np.asarray(one).data for one in self._parts)
            ends = itertools.accumulate(self._sizes.values())
            self._result = {name: data[end - size : end] for (name, size), end in zip(self._sizes.items(), ends)}
        return self._result

    def values_of(self, name: str) -> torch.Tensor | None:
        """A copy on the host, unless the tensor has changed since its fingerprint. Any thread may call this."""
        tensor = self._tensors[name]
        # The script may write at any moment, so it is the copy that must have the fingerprint.
        copied = devices.read_beside(_in_memory_order(tensor)).contiguous()
        if _fingerprint_on_host(copied, tensor.device) != self.result()[name]:
            return None
        return copied.permute(np.argsort(_order_of(tensor)).tolist())

    def release(self) -> None:
        """Follows the last call of `values_of`."""
        self._tensors = {}


def _order_of(tensor: torch.Tensor) -> list[int]:
    return sorted(range(tensor.dim()), key=lambda dim: 0 if tensor.is_contiguous() else -tensor.stride(dim))


def _in_memory_order(tensor: torch.Tensor) -> torch.Tensor:
    """A view that is contiguous also for a transposed weight, or one in ``channels_last``."""
    return tensor if tensor.is_contiguous() else tensor.permute(_order_of(tensor))


def _remains_of(tensor: torch.Tensor) -> list[torch.Tensor]:
    data = checksums.flat(_in_memory_order(tensor))
    if (columns := _columns_on(data.device)) is None:
        return [checksums.remains_on_device(data)]
    return _folded(data, functools.partial(_fold, columns=columns))


def _fingerprint_on_host(tensor: torch.Tensor, device: torch.device) -> bytes:
    """The one that this device would compute."""
    if _columns_on(device) is None:
        return checksums.remains_on_host(tensor)
    return b"".join(one.numpy().data for one in _folded(checksums.flat(tensor), _fold_on_host))


def _folded(data: torch.Tensor, fold: Callable[[torch.Tensor], torch.Tensor]) -> list[torch.Tensor]:
    remains = []
    for piece in data.split(_PIECE_BYTES):
        piece = piece.clone() if piece.data_ptr() % _ALIGNMENT else piece
        while (rows := len(piece) // _ROW_BYTES) >= _ROWS_MIN:
            if len(piece) % _ROW_BYTES:
                # A view would keep the sums of each tensor allocated.
                remains.append(piece[rows * _ROW_BYTES :].clone())
            piece = fold(piece[: rows * _ROW_BYTES])
        remains.append(piece)
    return remains


def _fold_on_host(data: torch.Tensor) -> torch.Tensor:
    """No sum exceeds 2**24, so floats are exact. Unlike PyTorch, NumPy has no setting that lowers their precision."""
    rows = data.numpy().view(np.int8).reshape(-1, _ROW_BYTES)
    columns = _COLUMNS.T.astype(np.float32)
    sums = [rows[at : at + _HOST_ROWS].astype(np.float32) @ columns for at in range(0, len(rows), _HOST_ROWS)]
    return torch.from_numpy(np.concatenate(sums).astype(np.int32).reshape(-1).view(np.uint8))


def _fold(data: torch.Tensor, columns: torch.Tensor) -> torch.Tensor:
    return multiply_bytes(data.view(torch.int8).view(-1, _ROW_BYTES), columns).view(-1).view(torch.uint8)


@functools.cache
def _columns_on(device: torch.device) -> torch.Tensor | None:
    """None if the device cannot compute the exact product, like GPUs before Volta. It then folds as for a checksum."""
    example = np.frombuffer(hashlib.shake_128(b"example").digest(_ROWS_MIN * _ROW_BYTES), np.uint8)
    expected = example.view(np.int8).reshape(_ROWS_MIN, -1).astype(np.int32) @ _COLUMNS.T.astype(np.int32)
    (columns,) = bus.upload([_COLUMNS], device)
    try:
        found = _fold(bus.upload([example], device)[0], columns.t()).cpu()
    except RuntimeError:
        return None
    return columns.t() if found.numpy().tobytes() == expected.tobytes() else None
