"""Reads ids from a device with one wait for all the lookups of a model's call.

The call's inputs come in one copy. Ids that it computes come with the whole tensor that they are a view of. A copy
serves until the call ends, or an operator writes to its tensor.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from typing import NamedTuple

import torch

from evershard._torch.compat import private
from evershard._torch.device.bus import download

#: A view is read alone if its tensor has more elements than this, which may be a whole dataset.
_ELEMENTS_MAX = 1 << 23


class _Copy(NamedTuple):
    #: Keeps its ``id()`` from being reused.
    source: torch.Tensor
    version: int
    values: torch.Tensor


class _Call(threading.local):
    #: By the ``id()`` of their sources. None outside a call.
    copies: dict[int, _Copy] | None = None


_call = _Call()


def begin() -> None:
    _call.copies = {}


def end() -> None:
    _call.copies = None


def values_of(tensor: torch.Tensor) -> torch.Tensor:
    """On the host. The caller must not change them."""
    if tensor.is_cpu:
        return tensor.detach()
    if (known := _find(tensor)) is not None:
        return known
    base = private.base_of(tensor)
    if _call.copies is not None and base is not None and base.numel() <= _ELEMENTS_MAX and _has_version(base):
        read([base])
    return known if (known := _find(tensor)) is not None else read([tensor])[0]


def read(tensors: Sequence[torch.Tensor]) -> list[torch.Tensor]:
    """As `download`, and keeps the copies for `values_of`."""
    values = download(tensors)
    if _call.copies is not None:
        kept = [(one, own) for one, own in zip(tensors, values) if _has_version(one)]
        _call.copies.update({id(one): _Copy(one, private.version_of(one), own) for one, own in kept})
    return values


def _has_version(tensor: torch.Tensor) -> bool:
    return type(tensor) is torch.Tensor and not tensor.is_inference()


def _find(tensor: torch.Tensor) -> torch.Tensor | None:
    if not _call.copies:
        return None
    copy = _call.copies.get(id(tensor)) or _call.copies.get(id(private.base_of(tensor)))
    if copy is None or copy.version != private.version_of(tensor) or copy.values.dtype != tensor.dtype:
        return None
    if copy.source is tensor:
        return copy.values if copy.values.shape == tensor.shape else None
    if not copy.source.is_contiguous():
        return None
    offset = copy.values.storage_offset() + tensor.storage_offset() - copy.source.storage_offset()
    return copy.values.as_strided(tensor.shape, tensor.stride(), offset)
