"""Reads ids from an accelerator once in a model's call, however many views of them are used.

Each read waits for the device. A view such as ``ids[:, 3]`` is recognized by its storage and version, and comes from
an earlier read. Some writes leave the version as it is, and three rules cover them:

- Ids whose ``.data`` the program has used are read at each lookup.
- So are all ids in a model's first calls. If they differ from the earlier read, as after a collective or a custom
  kernel, that holds for all its calls.
- In later calls the device compares the ids with the earlier read. If they differ, the call raises.
"""

from __future__ import annotations

import collections
import contextlib
import threading
from collections.abc import Sequence
from typing import NamedTuple

import torch

from evershard._torch import bus
from evershard._torch.compat import private
from evershard._torch.compat.table import watch_data

#: A read includes other elements of the storage up to this total, because a batch may be part of a whole dataset.
_SPAN_MAX = 1 << 20
_MODES_MAX = 64
_INTEGERS = (torch.int64, torch.int32, torch.int16, torch.int8, torch.uint8)
#: An attribute of a storage that has tensors with separate versions.
_SHARED = "has_unversioned_alias"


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


class History:
    """What the calls of one model have shown."""

    def __init__(self) -> None:
        #: The last modes in which a call has read its ids again.
        self.checked: collections.deque[tuple] = collections.deque(maxlen=_MODES_MAX)
        self.has_unversioned_writes = False


class HostCopies:
    """What one call has read. Calls with an equal `mode` probably read and write in the same order."""

    def __init__(self, history: History, mode: tuple) -> None:
        self._copies: dict[tuple, _Copy] = {}
        self._history, self._mode = history, mode
        self._reads_again = history.has_unversioned_writes or mode not in history.checked

    def read(self, tensors: Sequence[torch.Tensor], may_be_old: bool) -> list[torch.Tensor]:
        """The tensors on the host, with at most one copy. The results must not be changed."""
        results = list(tensors)
        missing: dict[tuple, list[int]] = {}
        alone, earlier = [], {}
        for at, tensor in enumerate(tensors):
            if tensor.is_cpu:
                continue
            # An inference tensor has no version.
            if tensor.is_inference() or not tensor.numel() or not (may_be_old or _is_watched(tensor)):
                alone.append(at)
                continue
            key = (tensor.device, tensor.dtype, tensor.data_ptr() - tensor.storage_offset() * tensor.element_size())
            copy = self._copies.get(key)
            if copy is None or not copy.has(tensor):
                missing.setdefault(key, []).append(at)
            elif self._reads_again and not may_be_old:
                alone.append(at)
                earlier[at] = copy.part(copy.values, tensor)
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
        if earlier and self._mode not in self._history.checked:
            self._history.checked.append(self._mode)
        for at, values in earlier.items():
            self._history.has_unversioned_writes |= not torch.equal(values, results[at])
        return results


def watch_aliases() -> None:
    """From now on, notes the ids whose ``.data`` is used. Programs without a device never call this."""
    watch_data(_note_alias)


def _note_alias(alias: torch.Tensor) -> None:
    if type(alias) is torch.Tensor and alias.dtype in _INTEGERS and not alias.is_cpu:
        # Sparse tensors and those of `torch.func` have no storage.
        with contextlib.suppress(RuntimeError, AttributeError):
            setattr(alias.untyped_storage(), _SHARED, True)


def _is_watched(tensor: torch.Tensor) -> bool:
    """Whether it has ids, and ``.data`` cannot have changed them."""
    watch_aliases()
    storage = private.lasting_storage(tensor) if tensor.dtype in _INTEGERS else None
    return storage is not None and not hasattr(storage, _SHARED)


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


def begin_call(history: History, mode: tuple) -> None:
    """A buffer of ids may be filled in any way between two calls."""
    _call.copies = HostCopies(history, mode)


def end_call() -> None:
    """Raises if a lookup has used old ids."""
    _call.copies = None
    bus.check_unchanged()


def on_host(tensors: Sequence[torch.Tensor], may_be_old: bool = False) -> list[torch.Tensor]:
    """As `HostCopies.read`, with the copies of the running call. A prediction's values `may_be_old`."""
    return bus.download(tensors) if _call.copies is None else _call.copies.read(tensors, may_be_old)
