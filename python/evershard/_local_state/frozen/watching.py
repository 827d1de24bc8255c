"""Finds out at each commit which frozen tensors still have the bytes that they had.

PyTorch's version counter misses writes through ``.data`` or NumPy, so it proves nothing. A tensor counts as unchanged
only if the kernel has seen no write to its memory, or its fingerprint on a device is the same, or else its checksum is.

A tensor that has changed, such as a moving average, may do so at every step. So it is left alone for a number of
commits that doubles with each change, and *settles* again once two checksums in a row are equal.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable, Mapping
from typing import NamedTuple

import torch

from evershard._local_state import devices, pages
from evershard._local_state.frozen.checksums import checksums_of
from evershard._local_state.frozen.fingerprints import Fingerprints
from evershard._torch.compat import private

#: The commits between two checksums of a tensor that has not settled.
PAUSE_MIN, _PAUSE_MAX = 4, 4096
#: A tensor that was settled for this many commits has been worth its upload, and starts with the shortest pause again.
_WORTHWHILE_COMMITS = 256
#: Each write to a protected page costs a fault. After this many commits in a row with writes, a guard is suspended.
_ALARMS_MAX, _UNGUARDED_COMMITS = 3, 64
#: A moving average that follows a layer from the start differs by then, even if the first learning rate is 0.
_SUSPECT_COMMITS = 3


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
    #: On a device, in place of a guard: the fingerprint that belongs to the checksum.
    fingerprint: bytes | None = None
    version: int = 0
    has_changed: bool = False

    def note(self, checksum: str, clock: int) -> None:
        if checksum != self.checksum:
            self.has_changed |= bool(self.checksum)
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
        self.fingerprint = None


class Check:
    """Compares tensors on devices with their earlier fingerprints, behind the work that the devices have queued.

    Args:
        take: queues their present fingerprints.
        owners: for each name of one of the tensors, the first one.
        is_suspect: whether there is a reason to expect a change.
    """

    def __init__(
        self,
        take: Callable[[], Fingerprints],
        earlier: Mapping[str, bytes],
        owners: Mapping[str, str],
        is_suspect: bool,
    ):
        self._take: Callable[[], Fingerprints] | None = take
        self.owners = owners
        self.is_suspect = is_suspect
        self._earlier = earlier

    def start(self) -> None:
        """The training thread calls this before the script can write again. Its later waits include the check."""
        if self._take is not None:
            self.now = self._take()
            self._take = None

    def changed(self) -> list[str]:
        """The first names of those that differ, or none before `start`. Any thread may wait for the devices here."""
        if self._take is not None:
            return []
        return [name for name, fingerprint in self.now.result().items() if fingerprint != self._earlier[name]]


class Watcher:
    """It keeps a tensor alive only in its `check`."""

    def __init__(self) -> None:
        #: Tied tensors are under the first of their names.
        self._watched: dict[str, _Watched] = {}
        self._staging = devices.Staging()
        #: What the last result of `settled` has taken for granted.
        self.check: Check | None = None

    def settled(self, tensors: Mapping[str, torch.Tensor], clock: int, is_start: bool = False) -> dict[str, str]:
        """The present checksums of those tensors that have settled. At the start, all of them settle at once.

        Those on devices are right only if `check` then finds no change. The next call takes that into account.
        """
        first_names: dict[_Memory, str] = {}
        owners = {name: first_names.setdefault(_memory_of(one), name) for name, one in tensors.items()}
        self._end_check()
        self._update(first_names, clock)
        trusted = {name: one.fingerprint for name, one in self._watched.items() if one.fingerprint is not None}
        due = {
            name: one
            for name, one in self._watched.items()
            if one.guard is None and name not in trusted
            if is_start or one.is_settled or clock >= one.since + one.pause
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
            self._take_fingerprints({name: tensors[name] for name, one in due.items() if one.is_settled})
            if trusted:
                self._prepare_check({name: tensors[name] for name in trusted}, trusted, owners, clock)
        except BaseException:
            # The new guards would vouch for the old checksums.
            self.close()
            raise
        return {name: one.checksum for name, owner in owners.items() if (one := self._watched[owner]).is_settled}

    def close(self) -> None:
        watched = self._watched
        self._watched = {}
        self.check = None
        for one in watched.values():
            one.release()

    def _take_fingerprints(self, tensors: Mapping[str, torch.Tensor]) -> None:
        if on_devices := {name: one for name, one in tensors.items() if not one.is_cpu}:
            for name, fingerprint in Fingerprints(on_devices, self._staging).result().items():
                self._watched[name].fingerprint = fingerprint
                self._watched[name].version = _version_of(tensors[name])

    def _prepare_check(
        self, tensors: Mapping[str, torch.Tensor], earlier: Mapping[str, bytes], owners: Mapping[str, str], clock: int
    ) -> None:
        is_suspect = False
        for name, tensor in tensors.items():
            one = self._watched[name]
            version = _version_of(tensor)
            is_suspect |= one.has_changed or one.version != version or clock <= one.since + _SUSPECT_COMMITS
            one.version = version
        names = {name: owner for name, owner in owners.items() if owner in tensors}
        self.check = Check(functools.partial(Fingerprints, tensors, self._staging), earlier, names, is_suspect)

    def _end_check(self) -> None:
        for name in () if self.check is None else self.check.changed():
            self._watched[name].fingerprint = None
            self._watched[name].has_changed = True
        self.check = None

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
    pairs = [(one, tensor) for one, tensor in pairs if pages.may_guard(tensor)]
    if not pairs or (kernel := pages.of_process()) is None:
        return
    for (one, _), guard in zip(pairs, kernel.protect([_addresses_of(tensor) for _, tensor in pairs])):
        one.guard = guard
        if guard is None:
            one.unguarded_until = clock + _UNGUARDED_COMMITS


def _version_of(tensor: torch.Tensor) -> int:
    return 0 if tensor.is_inference() else int(private.version_of(tensor))


def _memory_of(tensor: torch.Tensor) -> _Memory:
    return _Memory(tensor.data_ptr(), tensor.dtype, tensor.shape, tensor.stride(), tensor.device)


def _addresses_of(tensor: torch.Tensor) -> range:
    last = sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride()))
    return range(tensor.data_ptr(), tensor.data_ptr() + (last + 1) * tensor.element_size())
