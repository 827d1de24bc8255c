"""Reads ids from an accelerator once in a model's call, however many views of them are used.

Each read waits for the device. A view such as ``ids[:, 3]`` is recognized by its storage and version, and comes from
an earlier read. Some writes leave the version as it is, so lookups share a read only in a call that cannot make such
a write (reach.py). The device still compares the ids, so that a race with another thread gives no wrong rows.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from typing import NamedTuple

import torch

from evershard._torch import bus
from evershard._torch.compat import private

#: A read includes other elements of the storage up to this total, because a batch may be part of a whole dataset.
_SPAN_MAX = 1 << 20


class _Copy(NamedTuple):
    """The elements of a storage from `start` on."""

    #: Has their version, and keeps the storage's address from being reused.
    source: torch.Tensor
    version: int
    start: int
    snapshot: torch.Tensor
    values: torch.Tensor

    def has(self, tensor: torch.Tensor) -> bool:
        start, stop = _span(tensor)
        is_current = private.version_of(self.source) == self.version == private.version_of(tensor)
        return is_current and self.start <= start and stop <= self.start + len(self.values)

    def part(self, flat: torch.Tensor, tensor: torch.Tensor) -> torch.Tensor:
        return flat.as_strided(tensor.shape, tensor.stride(), flat.storage_offset() + _span(tensor)[0] - self.start)


class HostCopies:
    """What one call has read.

    Args:
        reachable: the result of `reach.tensors_of`. With None, each lookup reads its ids.
    """

    def __init__(self, reachable: list[torch.Tensor] | None) -> None:
        self._copies: dict[tuple, _Copy] = {}
        self._reachable, self._versions = reachable, list(map(private.version_of, reachable or ()))
        #: Whether a lookup had its ids on a device.
        self.has_ids = False

    def read(self, tensors: Sequence[torch.Tensor], may_be_old: bool) -> list[torch.Tensor]:
        """The tensors on the host, with at most one copy. The results must not be changed."""
        results = list(tensors)
        missing: dict[tuple, list[int]] = {}
        alone = []
        # Tensors may share their memory and not their version.
        versions = list(map(private.version_of, self._reachable or ()))
        if versions != self._versions:
            self._copies, self._versions = {}, versions
        for at, tensor in enumerate(tensors):
            if tensor.is_cpu:
                continue
            self.has_ids |= not may_be_old
            # An inference tensor has no version.
            if tensor.is_inference() or not tensor.numel() or (self._reachable is None and not may_be_old):
                alone.append(at)
                continue
            key = (tensor.device, tensor.dtype, tensor.data_ptr() - tensor.storage_offset() * tensor.element_size())
            copy = self._copies.get(key)
            if copy is None or not copy.has(tensor):
                missing.setdefault(key, []).append(at)
            else:
                results[at] = copy.part(copy.values, tensor)
                if not may_be_old:
                    bus.require_unchanged(tensor, copy.part(copy.snapshot, tensor))
        started = {}
        for key, places in missing.items():
            span = _span_to_read([tensors[at] for at in places])
            if span is None:
                alone += places
            else:
                started[key] = (span[0], tensors[places[0]].detach().as_strided((span[1] - span[0],), (1,), span[0]))
        if not (started or alone):
            return results
        read = bus.download([*(flat for _, flat in started.values()), *(tensors[at] for at in alone)])
        for (key, (start, flat)), values in zip(started.items(), read):
            copy = self._copies[key] = _Copy(flat, private.version_of(flat), start, flat.clone(), values)
            for at in missing[key]:
                results[at] = copy.part(values, tensors[at])
        for at, values in zip(alone, read[len(started) :]):
            results[at] = values
        return results


def _span(tensor: torch.Tensor) -> tuple[int, int]:
    start = int(tensor.storage_offset())
    return start, start + 1 + sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride()))


def _span_to_read(views: list[torch.Tensor]) -> tuple[int, int] | None:
    """That of the tensor of which they are views, or else their own. None if both have too many other elements."""
    base, limit = private.base_of(views[0]), max(_SPAN_MAX, 2 * sum(view.numel() for view in views))
    for tensors in ([base, *views], views) if base is not None and base.dtype == views[0].dtype else (views,):
        starts, stops = zip(*map(_span, tensors))
        if max(stops) - min(starts) <= limit:
            return min(starts), max(stops)
    return None


class _Call(threading.local):
    #: Of the outermost call of a model that is running in this thread.
    copies: HostCopies | None = None


_call = _Call()


def begin_call(reachable: list[torch.Tensor] | None) -> None:
    """A buffer of ids may be filled in any way between two calls."""
    _call.copies = HostCopies(reachable)


def end_call() -> bool:
    """Returns whether a lookup had its ids on a device. Raises if one has used old ids."""
    copies, _call.copies = _call.copies, None
    bus.check_unchanged()
    return copies is not None and copies.has_ids


def on_host(tensors: Sequence[torch.Tensor], may_be_old: bool = False) -> list[torch.Tensor]:
    """As `HostCopies.read`, with the copies of the running call. A prediction's values `may_be_old`."""
    return bus.download(tensors) if _call.copies is None else _call.copies.read(tensors, may_be_old)
