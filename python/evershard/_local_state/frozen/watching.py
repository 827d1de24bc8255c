"""Finds out at each commit which frozen tensors still have the bytes that they had.

PyTorch's version counter misses writes through ``.data`` or NumPy, so it is not used. A tensor counts as unchanged only
if the kernel has seen no write to its memory, or else if its checksum is the same.

A tensor that has changed, such as a moving average, may do so at every step. So it is left alone for a number of
commits that doubles with each change, and *settles* again once two checksums in a row are equal.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import NamedTuple

import torch

from evershard._local_state.frozen import pages
from evershard._local_state.frozen.checksums import checksums_of

#: The commits between two checksums of a tensor that has not settled.
PAUSE_MIN, _PAUSE_MAX = 4, 4096
#: A tensor that was settled for this many commits has been worth its upload, and starts with the shortest pause again.
_WORTHWHILE_COMMITS = 256
#: Each write to a protected page costs a fault. After this many commits in a row with writes, a guard is suspended.
_ALARMS_MAX, _UNGUARDED_COMMITS = 3, 64


class _Memory(NamedTuple):
    """Two tensors for which this is equal have the same values."""

    address: int
    dtype: torch.dtype
    shape: torch.Size
    stride: tuple[int, ...]
    device: torch.device


@dataclasses.dataclass
class _Watched:
    memory: _Memory
    #: The clock of the last checksum before it has settled, or of the one with which it has.
    since: int
    pause: int
    checksum: str = ""
    is_settled: bool = False
    guard: pages.Guard | None = None
    alarms: int = 0
    unguarded_until: int = 0

    def note(self, checksum: str, clock: int) -> None:
        if checksum != self.checksum:
            was_worthwhile = self.is_settled and clock - self.since >= _WORTHWHILE_COMMITS
            self.pause = PAUSE_MIN if was_worthwhile or not self.checksum else min(2 * self.pause, _PAUSE_MAX)
            self.checksum = checksum
            self.is_settled = False
            self.since = clock
        elif not self.is_settled:
            self.is_settled = True
            self.since = clock

    def release(self) -> None:
        if self.guard is not None and (kernel := pages.of_process()) is not None:
            kernel.release(self.guard)
        self.guard = None


class Watcher:
    """It keeps no tensor alive."""

    def __init__(self) -> None:
        #: Tied tensors are under the first of their names.
        self._watched: dict[str, _Watched] = {}

    def settled(self, tensors: Mapping[str, torch.Tensor], clock: int, is_start: bool = False) -> dict[str, str]:
        """The present checksums of those tensors that have settled. At the start, all of them settle at once."""
        first_names: dict[_Memory, str] = {}
        owners = {name: first_names.setdefault(_memory_of(one), name) for name, one in tensors.items()}
        self._update(first_names, clock)
        due = {
            name: one
            for name, one in self._watched.items()
            if one.guard is None and (is_start or one.is_settled or clock >= one.since + one.pause)
        }
        try:
            # The guard comes first, so that no write falls between it and the checksum.
            _guard([(one, tensors[name]) for name, one in due.items() if clock >= one.unguarded_until], clock)
            for one, checksum in zip(due.values(), checksums_of([tensors[name] for name in due])):
                if is_start:
                    one.checksum = checksum
                one.note(checksum, clock)
                if not one.is_settled:
                    one.release()
        except BaseException:
            # The new guards would vouch for the old checksums.
            self.close()
            raise
        return {name: one.checksum for name, owner in owners.items() if (one := self._watched[owner]).is_settled}

    def close(self) -> None:
        watched = self._watched
        self._watched = {}
        for one in watched.values():
            one.release()

    def _update(self, names: Mapping[_Memory, str], clock: int) -> None:
        """Afterwards, only the tensors that nothing has written to have a guard."""
        for name in self._watched.keys() - names.values():
            self._watched.pop(name).release()
        for memory, name in names.items():
            if (one := self._watched.get(name)) is None:
                self._watched[name] = _Watched(memory, clock, PAUSE_MIN)
            elif one.memory != memory:
                one.release()
                one.memory = memory
        guarded = {one.guard: one for one in self._watched.values() if one.guard is not None}
        intact = kernel.intact(guarded) if guarded and (kernel := pages.of_process()) is not None else set()
        for guard, one in guarded.items():
            one.alarms = 0 if guard in intact else one.alarms + 1
            if one.alarms:
                one.release()
            if one.alarms >= _ALARMS_MAX:
                one.unguarded_until = clock + _UNGUARDED_COMMITS


def _guard(pairs: list[tuple[_Watched, torch.Tensor]], clock: int) -> None:
    pairs = [(one, tensor) for one, tensor in pairs if tensor.is_cpu and not _is_pinned(tensor)]
    if not pairs or (kernel := pages.of_process()) is None:
        return
    for (one, _), guard in zip(pairs, kernel.protect([_addresses_of(tensor) for _, tensor in pairs])):
        one.guard = guard
        if guard is None:
            one.unguarded_until = clock + _UNGUARDED_COMMITS


def _is_pinned(tensor: torch.Tensor) -> bool:
    """A device writes to such memory unseen. In older PyTorch, the question would initialize CUDA."""
    return bool(torch.cuda.is_initialized() and tensor.is_pinned())


def _memory_of(tensor: torch.Tensor) -> _Memory:
    return _Memory(tensor.data_ptr(), tensor.dtype, tensor.shape, tensor.stride(), tensor.device)


def _addresses_of(tensor: torch.Tensor) -> range:
    last = sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride()))
    return range(tensor.data_ptr(), tensor.data_ptr() + (last + 1) * tensor.element_size())
