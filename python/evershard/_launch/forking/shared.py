"""What the head has outside its memory. A child changes it for all later ones, so the parent puts back what it can."""

from __future__ import annotations

import contextlib
import fcntl
import multiprocessing
import os
import stat
import time
from collections.abc import Iterable
from typing import NamedTuple

from evershard._launch import heap
from evershard._launch.forking import streams

#: How long a living process of the head may take to release a lock.
_RELEASE_SECONDS = 2.0


class _Position(NamedTuple):
    offset: int
    #: For a file that may be written at its position: its size and time. Going back there would overwrite what is new.
    version: tuple[int, int] | None


class Shared:
    def __init__(self, objects: heap.Heap, inherited: Iterable[int]):
        self.streams = streams.find(objects, inherited)
        self.feeds = streams.find_feeds(objects)
        self._has_forked = False
        self._positions = _read_positions()
        self._paths = [path for path in objects.temporary_paths() if _has_content(path)]
        self._has_processes = bool(multiprocessing.active_children())
        semaphores = objects.semaphores(with_readers=not self._has_processes)
        self._semaphores = [(one, heap.value_of(one)) for one in semaphores]

    @property
    def spent_streams(self) -> list[streams.Stream]:
        """Those from which a child has read. Before the first one, only a program of the head can have."""
        return [one for one in self.streams if self._has_forked and one.was_read]

    def put_back(self) -> None:
        """Precedes each fork."""
        self._has_forked = True
        for descriptor, (offset, version) in self._positions.items():
            with contextlib.suppress(OSError):
                if version in (None, _version_of(descriptor)):
                    os.lseek(descriptor, offset, os.SEEK_SET)
        if not self._has_processes:
            for semaphore, value in self._semaphores:
                for _ in range(value - heap.value_of(semaphore)):
                    heap.post(semaphore)

    def find_losses(self) -> list[str]:
        """What the children have used up, and a new run of the script would make again. Each is a clause."""
        if not self._has_forked:
            return []
        losses = [f"has read from {one.name}" for one in self.spent_streams if not one.is_inherited]
        losses += [f"has closed {one.name}" for one in self.feeds if one.is_closed]
        losses += [f"has deleted {path}" for path in self._paths if not os.path.exists(path)]
        if self._has_processes and not self._are_locks_released():
            losses.append("may still hold a lock that it shares with the head's processes")
        return losses

    def _are_locks_released(self) -> bool:
        """Nothing records whether a dead child holds a lock, or a process that the head has started."""
        held = self._semaphores
        deadline = time.monotonic() + _RELEASE_SECONDS
        while held := [(one, value) for one, value in held if value and not heap.value_of(one)]:
            if time.monotonic() > deadline:
                return False
            time.sleep(0.002)
        return True


def _read_positions() -> dict[int, _Position]:
    """Those of the regular files and directories that are open for reading."""
    positions = {}
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        with contextlib.suppress(OSError):
            flags = fcntl.fcntl(descriptor, fcntl.F_GETFL)
            access = flags & os.O_ACCMODE
            if access != os.O_WRONLY and stat.S_IFMT(os.fstat(descriptor).st_mode) in (stat.S_IFREG, stat.S_IFDIR):
                may_overwrite = access == os.O_RDWR and not flags & os.O_APPEND
                offset = os.lseek(descriptor, 0, os.SEEK_CUR)
                positions[descriptor] = _Position(offset, _version_of(descriptor) if may_overwrite else None)
    return positions


def _version_of(descriptor: int) -> tuple[int, int]:
    status = os.fstat(descriptor)
    return status.st_size, status.st_mtime_ns


def _has_content(path: str) -> bool:
    try:
        if not os.path.isdir(path):
            return os.path.getsize(path) > 0
        with os.scandir(path) as entries:
            return any(entries)
    except OSError:
        return False
