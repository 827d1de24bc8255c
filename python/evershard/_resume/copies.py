"""Copies of the local state in files that outlive the process.

A file has a header with its clock and size, which is blank while the rest is being written.
"""

from __future__ import annotations

import contextlib
import errno
import mmap
import os
import stat
import struct
import tempfile
import uuid
from collections.abc import Sequence
from pathlib import Path

import numpy as np

from evershard.errors import EvershardError

#: The host's boot id, the clock and the size. Files are not synced, so those from before a reboot may be torn.
_HEADER = struct.Struct("<16sQQ")
_SHARED_MEMORY = Path("/dev/shm")


class Copies:
    """The files of one job's state on this host. Their names are `key`, which identifies the job, and the run."""

    def __init__(self, key: str, directory: str | os.PathLike | None):
        self._key = key
        # Containers often have little shared memory.
        defaults = [path for path in (_SHARED_MEMORY, Path(tempfile.gettempdir())) if os.access(path, os.W_OK)]
        parents = defaults if directory is None else [Path(directory).absolute()]
        self._directories = [_private(parent / f"evershard-{os.getuid()}") for parent in parents]
        self._maps: dict[str, np.ndarray] = {}
        self._boot = uuid.UUID(Path("/proc/sys/kernel/random/boot_id").read_text().strip()).bytes

    def claim(self, run: str) -> bool:
        """True for the first of the run's processes that share these files."""
        try:
            (self._directories[0] / f"{self._key}-{run}-writer").touch(0o600, exist_ok=False)
        except FileExistsError:
            return False
        return True

    def write(self, run: str, slot: int | str, clock: int, buffers: Sequence[np.ndarray]) -> None:
        """Replaces the copy in one of the run's slots."""
        size = sum(map(len, buffers))
        name = f"{self._key}-{run}-{slot}"
        target = self._maps.get(name)
        if target is None or len(target) < _HEADER.size + size:
            # The size of the JSON varies a little from step to step.
            target = self._maps[name] = self._allocate(name, _HEADER.size + size + 4096)
        target[: _HEADER.size] = 0
        # Unlike NumPy, a memoryview keeps the GIL. Beside a pipeline's threads, each buffer would wait to get it back.
        offset, memory = _HEADER.size, target.data
        for buffer in buffers:
            memory[offset : offset + len(buffer)] = buffer.data
            offset += len(buffer)
        header = np.frombuffer(_HEADER.pack(self._boot, clock, size), np.uint8)
        target[16 : _HEADER.size] = header[16:]
        target[:16] = header[:16]

    def list(self) -> dict[tuple[str, int], Path]:
        """The complete copies, by run and clock."""
        found = {}
        for path in self._paths():
            with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
                header = file.read(_HEADER.size)
                if len(header) == _HEADER.size and header.startswith(self._boot):
                    found[path.name.split("-")[1], _HEADER.unpack(header)[1]] = path
        return found

    def read(self, run: str, clock: int) -> bytes | None:
        """A copy, if it is there and was not replaced while it was read."""
        path = self.list().get((run, clock))
        if path is not None:
            with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
                header = file.read(_HEADER.size)
                boot, found, size = _HEADER.unpack(header)
                data = file.read(size)
                if (boot, found, len(data)) == (self._boot, clock, size) and os.pread(
                    file.fileno(), _HEADER.size, 0
                ) == header:
                    return data
        return None

    def remove(self, runs: Sequence[str] | None = None, spared: str = "", kept: Path | None = None) -> None:
        """Deletes the files of these runs or of all, except those of the run `spared` and the file `kept`."""
        for path in self._paths():
            run = path.name.split("-")[1]
            if run != spared and path != kept and (runs is None or run in runs):
                self._maps.pop(path.name, None)
                path.unlink(missing_ok=True)

    def _paths(self) -> Sequence[Path]:
        return [path for directory in self._directories for path in directory.glob(f"{self._key}-*")]

    def _allocate(self, name: str, size: int) -> np.ndarray:
        self._maps.pop(name, None)
        for directory in self._directories:
            (directory / name).unlink(missing_ok=True)
        for directory in self._directories:
            descriptor = os.open(directory / name, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
            try:
                # A write to an unallocated page of a full file system would kill the process.
                os.posix_fallocate(descriptor, 0, size)
                return np.frombuffer(mmap.mmap(descriptor, size), np.uint8)
            except OSError as error:
                (directory / name).unlink()
                if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                    raise
            finally:
                os.close(descriptor)
        places = " or ".join(map(str, self._directories))
        raise EvershardError(
            f"no space for a copy of the local state ({size} bytes) in {places}: free some, or give resume() directory="
        )


def _private(directory: Path) -> Path:
    directory.mkdir(0o700, parents=True, exist_ok=True)
    found = directory.lstat()
    if not stat.S_ISDIR(found.st_mode) or found.st_uid != os.getuid() or found.st_mode & 0o022:
        raise EvershardError(f"other users can write to {directory}: remove it, or give resume() directory=")
    return directory
