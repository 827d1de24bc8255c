"""Digests of host memory, which are computed again only if the kernel has seen a write (pages.py).

A guard covers a whole allocation, so that it serves all of its views. An allocation gets one once it has stayed the
same, and loses it at the first write. Without a guard, each digest reads every byte.
"""

from __future__ import annotations

import contextlib
import ctypes
import dataclasses
import threading
from typing import NamedTuple

from evershard._local_state import pages
from evershard._local_state.digests import digest_of
from evershard._torch.compat import memory

#: Setting up a guard takes as long as reading several MiB. Only a far larger allocation gets one at first sight.
_GUARDED_BYTES_MIN, _TRUSTED_BYTES_MIN = 1 << 20, 64 << 20
#: Each guard splits a mapping, and a process may have only so many.
_GUARDS_MAX = 2048
#: A smaller view is read at once.
_REMEMBERED_BYTES_MIN = 4096


class Allocation(NamedTuple):
    addresses: range
    #: Whether NumPy or PyTorch has allocated it. Other memory may be a file, or may no longer exist.
    is_certain: bool
    #: False if a device may write to it.
    may_guard: bool = True
    #: Whether PyTorch has moved it to shared memory, as it does a dataset for a loader's workers.
    is_shared: bool = False


@dataclasses.dataclass
class _Region:
    is_file: bool
    #: Whether no view has differed at the last visit.
    is_quiet: bool
    visit: int = -1
    guard: pages.Guard | None = None
    is_refused: bool = False
    digests: dict[range, object] = dataclasses.field(default_factory=dict)
    earlier: dict[range, object] = dataclasses.field(default_factory=dict)


class Digests:
    """Any thread may use it. A *visit* is one pass over some values, during which their memory stays the same."""

    def __init__(self) -> None:
        self._regions: dict[Allocation, _Region] = {}
        self._guards = 0
        self._lock = threading.Lock()

    def of(self, whole: Allocation, view: range, visit: int) -> tuple[object, int]:
        """The digest, and how many bytes it has read. That of a large mapped file is None, to spare the disk."""
        if len(whole.addresses) < _GUARDED_BYTES_MIN or len(view) < _REMEMBERED_BYTES_MIN:
            return _digest(view, whole.is_certain), len(view)
        with self._lock:
            if (region := self._regions.get(whole)) is None:
                is_file = not whole.is_certain and pages.is_file(whole.addresses)
                region = self._regions[whole] = _Region(is_file, len(whole.addresses) >= _TRUSTED_BYTES_MIN)
            if region.visit != visit:
                region.visit = visit
                self._check(whole, region)
            if region.is_file or view in region.digests:
                return region.digests.get(view), 0
            digest = region.digests[view] = _digest(view, whole.is_certain)
            region.is_quiet &= region.earlier.get(view, digest) == digest
            return digest, len(view)

    def forget_before(self, visit: int) -> None:
        """The allocations that no later visit has met may have been freed."""
        with self._lock:
            for whole in [whole for whole, region in self._regions.items() if region.visit < visit]:
                self._release(self._regions.pop(whole))

    def _check(self, whole: Allocation, region: _Region) -> None:
        kernel = pages.of_process()
        if region.guard is not None and kernel is not None and kernel.intact([region.guard]):
            return
        self._release(region)
        region.earlier, region.digests = region.digests, {}
        is_wanted = region.is_quiet and whole.may_guard and not (region.is_refused or region.is_file)
        # The guard precedes the digests, so that no write falls between them.
        if kernel is not None and is_wanted and self._guards < _GUARDS_MAX:
            with contextlib.suppress(OSError):
                (region.guard,) = kernel.protect([whole.addresses], whole.is_shared)
            region.is_refused = region.guard is None
            self._guards += not region.is_refused
        region.is_quiet = True

    def _release(self, region: _Region) -> None:
        if region.guard is not None and (kernel := pages.of_process()) is not None:
            kernel.release(region.guard)
            self._guards -= 1
        region.guard = None


def _digest(view: range, is_certain: bool) -> object:
    """It is the same for both ways of reading, because memory may cease to be certain."""
    if len(view) < memory.PIECE_BYTES:
        return hash(ctypes.string_at(view.start, len(view)) if is_certain else b"".join(memory.pieces(view)))
    if not is_certain:
        return digest_of(memory.pieces(view))
    data = memoryview((ctypes.c_char * len(view)).from_address(view.start))
    end = len(view) - len(view) % memory.PIECE_BYTES
    return digest_of([data[:end], data[end:]])
