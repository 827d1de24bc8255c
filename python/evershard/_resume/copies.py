"""Copies of the local state in files that outlive the process.

A file has a header with its clock and size, which is blank while the rest is being written. Other threads may read
while one writes, and take no lock.
"""

from __future__ import annotations

import contextlib
import errno
import mmap
import os
import shutil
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
#: DataLoaders and NCCL need shared memory too. Copies leave this share of it free, or this many bytes if that is less.
_FREE_SHARE, _FREE_BYTES = 0.75, 1 << 30


class Copies:
    """The files of one job's state on this host.

    A name has `key`, which identifies the job, the run, the slot and the boot id, since hosts may share a directory.
    Names from 0.3.0 lack the boot id. The writer keeps its files mapped, and so can read them after they are deleted.
    """

    def __init__(self, key: str, directory: str | os.PathLike | None):
        self._key = key
        defaults = [path for path in (_SHARED_MEMORY, Path(tempfile.gettempdir())) if os.access(path, os.W_OK)]
        parents = defaults if directory is None else [Path(directory).absolute()]
        self._directories = [_private(parent / f"evershard-{os.getuid()}") for parent in parents]
        self._maps: dict[Path, np.ndarray] = {}
        self._boot = uuid.UUID(Path("/proc/sys/kernel/random/boot_id").read_text().strip()).bytes
        #: The clock of the newest copy that this process has written or adopted.
        self.last_clock: int | None = None

    def claim(self, run: str) -> bool:
        """True for the first of the run's processes that share these files."""
        try:
            (self._directories[0] / self._name(run, "writer")).touch(0o600, exist_ok=False)
        except FileExistsError:
            return False
        return True

    def adopt(self, run: str, clock: int) -> bool:
        """Keeps an earlier run's copy like one that this process has written. False if there is none."""
        path = self._find(run, clock)
        if path is not None:
            with contextlib.suppress(FileNotFoundError), path.open("r+b") as file:
                self._maps[path], self.last_clock = np.frombuffer(mmap.mmap(file.fileno(), 0), np.uint8), clock
        return path in self._maps

    def write(self, run: str, slot: int | str, clock: int, buffers: Sequence[np.ndarray]) -> None:
        """Replaces the copy in one of the run's slots."""
        size, name = sum(map(len, buffers)), self._name(run, slot)
        path = next((path for path in list(self._maps) if path.name == name), None)
        if path is None or len(self._maps[path]) < _HEADER.size + size or not path.exists():
            self._delete([directory / name for directory in self._directories])
            self._recreate()
            # The size of the JSON varies a little from step to step.
            path = self._allocate(name, _HEADER.size + size + 4096)
        _fill(self._maps[path], _HEADER.pack(self._boot, clock, size), buffers)
        self.last_clock = clock

    def list(self) -> dict[tuple[str, int], int]:
        """The sizes of the complete copies, by run and clock."""
        return {(_run_of(path), clock): size for path, (clock, size) in self._headers().items()}

    def read(self, run: str, clock: int) -> bytes | None:
        """A copy, if it is there and was not replaced while it was read."""
        # Recreating a deleted file may move it.
        for _ in range(2):
            path = self._find(run, clock)
            header = None if path is None else self._header(path)
            if path is not None and header is not None and header[0] == clock:
                data = self._bytes(path, _HEADER.size, header[1])
                if len(data) == header[1] and self._header(path) == header:
                    return data
        return None

    def remove(self, runs: Sequence[str], on_all_hosts: bool = False) -> None:
        """Deletes the files of these runs. On NFS, that would crash another host that still writes to them."""
        self._delete([path for path in self._paths() if _run_of(path) in runs and (on_all_hosts or self._owns(path))])

    def prune(self, run: str, before: str) -> None:
        """Deletes what earlier runs have left, except each host's copy from which `run` starts."""
        self._delete(
            [
                path
                for path in self._paths()
                if _run_of(path) != run and path not in self._maps and (_run_of(path) != before or self._owns(path))
            ]
        )

    def _name(self, run: str, slot: int | str) -> str:
        return f"{self._key}-{run}-{slot}-{self._boot.hex()}"

    def _owns(self, path: Path) -> bool:
        host = path.name.split("-")[3:]
        return host == [self._boot.hex()] if host else self._bytes(path, 0, 16) in (self._boot, bytes(16), b"")

    def _paths(self) -> set[Path]:
        found = [path for directory in self._directories for path in directory.glob(f"{self._key}-*")]
        return {*found, *self._maps.copy()}

    def _find(self, run: str, clock: int) -> Path | None:
        # While the job trains, the copy may be replaced in the time that listing the directory takes.
        for path in self._maps.copy():
            if _run_of(path) == run and (self._header(path) or (None,))[0] == clock:
                return path
        return next((path for path, (at, _) in self._headers().items() if (_run_of(path), at) == (run, clock)), None)

    def _headers(self) -> dict[Path, tuple[int, int]]:
        found = {path: self._header(path) for path in self._paths() if self._owns(path)}
        return {path: header for path, header in found.items() if header is not None}

    def _header(self, path: Path) -> tuple[int, int] | None:
        """The clock and size of a complete copy."""
        header = self._bytes(path, 0, _HEADER.size)
        return _HEADER.unpack(header)[1:] if len(header) == _HEADER.size and header.startswith(self._boot) else None

    def _bytes(self, path: Path, offset: int, size: int) -> bytes:
        mapped = self._maps.get(path)
        if mapped is not None:
            return mapped[offset : offset + size].tobytes()
        with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
            file.seek(offset)
            return file.read(min(size, os.fstat(file.fileno()).st_size))
        return b""

    def _delete(self, paths: Sequence[Path]) -> None:
        for path in paths:
            self._maps.pop(path, None)
            path.unlink(missing_ok=True)

    def _recreate(self) -> None:
        """Writes the files again that a clean-up, such as systemd's RemoveIPC, has deleted."""
        for path, old in self._maps.copy().items():
            if not path.exists() and self._allocate(path.name, len(old), old) != path:
                del self._maps[path]

    def _allocate(self, name: str, size: int, content: np.ndarray | None = None) -> Path:
        for directory in sorted(map(_private, self._directories), key=lambda one: _is_crowded(one, size)):
            path = directory / name
            descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
            try:
                # A write to an unallocated page of a full file system would kill the process.
                os.posix_fallocate(descriptor, 0, size)
                mapped = np.frombuffer(mmap.mmap(descriptor, size), np.uint8)
                if content is not None:
                    _fill(mapped, content[: _HEADER.size].tobytes(), [content[_HEADER.size :]])
                self._maps[path] = mapped
                return path
            except OSError as error:
                path.unlink(missing_ok=True)
                if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                    raise
            finally:
                os.close(descriptor)
        places = " or ".join(map(str, self._directories))
        raise EvershardError(
            f"no space for a copy of the local state ({size} bytes) in {places}: free some, or pass directory="
        )


def _fill(target: np.ndarray, header: bytes, buffers: Sequence[np.ndarray]) -> None:
    # Unlike NumPy, a memoryview keeps the GIL. Beside a pipeline's threads, each buffer would wait to get it back.
    offset, memory = _HEADER.size, target.data
    memory[:offset] = bytes(offset)
    for buffer in buffers:
        memory[offset : offset + len(buffer)] = buffer.data
        offset += len(buffer)
    memory[16 : _HEADER.size] = header[16:]
    memory[:16] = header[:16]


def _run_of(path: Path) -> str:
    return path.name.split("-")[1]


def _is_crowded(directory: Path, size: int) -> bool:
    """Whether a file of this size would leave too little shared memory."""
    space = shutil.disk_usage(directory)
    # A file system without a limit reports no size.
    is_limited = directory.parent == _SHARED_MEMORY and space.total > 0
    return is_limited and space.free - size < min(_FREE_SHARE * space.total, _FREE_BYTES)


def _private(directory: Path) -> Path:
    directory.mkdir(0o700, parents=True, exist_ok=True)
    found = directory.lstat()
    if not stat.S_ISDIR(found.st_mode) or found.st_uid != os.getuid() or found.st_mode & 0o022:
        raise EvershardError(f"other users can write to {directory}: remove it, or pass directory=")
    return directory
