"""Copies of the local state in files that outlive the process.

A file has a header with its clock and size, which is blank while the rest is being written. Other threads may read
while one writes, and take no lock. Files are not synced, so a checksum follows the state, and is written before the
header. Copies up to release 0.4.0 have none, and count only on the host that wrote them, until that reboots.

A copy goes to the temporary directory if it would leave less than 1 GiB and less than three quarters of /dev/shm free,
because DataLoaders need that memory. A directory that ``fsGroup`` has opened to a group is made private again.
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
from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np

from evershard._local_state.seals import SEAL_BYTES, Sealer, blocks_of, seal_of, sum_of
from evershard._local_state.state import State
from evershard._sandbox import sandbox
from evershard.errors import EvershardError

#: The host's boot id, the clock and the size.
_HEADER = struct.Struct("<16sQQ")
#: While the boot id is blank, the rest of the header identifies the write.
TOKEN_BYTES = 16
#: Ends the slot in the name of a file that has a checksum. Those that release 0.4.0 wrote have none.
_SEALED = ".crc"
#: Follows the slot in the name of a partial copy. See division.py.
_PARTIAL = ".part"
_SHARED_MEMORY = Path("/dev/shm")
#: DataLoaders and NCCL need shared memory too. Copies leave this share of it free, or this many bytes if that is less.
_FREE_SHARE, _FREE_BYTES = 0.75, 1 << 30
#: A file is replaced by a smaller one if it has twice the state's size and this much more.
_SPARE_BYTES = 16 << 20


class Copies:
    """The files of one job's state on this host.

    A name has `key`, which identifies the job, the run, the slot and the boot id, since hosts may share a directory.
    Names from 0.3.0 lack the boot id. The writer keeps its files mapped, and so can read them after they are deleted.
    """

    def __init__(self, key: str, directory: str | os.PathLike | None):
        self.key, directory = key, sandbox.directory("state") or directory
        defaults = [path for path in (_SHARED_MEMORY, Path(tempfile.gettempdir())) if os.access(path, os.W_OK)]
        parents = defaults if directory is None else [Path(directory).absolute()]
        self._directories = [_private(parent / f"evershard-{os.getuid()}") for parent in parents]
        self._maps: dict[Path, np.ndarray] = {}
        #: The writer's files, by slot, in a process that helps to fill them.
        self.borrowed: dict[str, np.ndarray] = {}
        self._boot = uuid.UUID(Path("/proc/sys/kernel/random/boot_id").read_text().strip()).bytes
        #: The clock of the newest copy that this process has written or adopted.
        self.last_clock: int | None = None
        #: The files that failed their checksum, or lack one that they need.
        self.rejected: set[Path] = set()
        self.sealer = Sealer()

    @property
    def directory(self) -> Path:
        """The preferred one. Only this user can write to it."""
        return self._directories[0]

    def claim(self, run: str, rank: int) -> bool:
        """True for the first of the run's processes that share these files."""
        try:
            (self._directories[0] / self._name(run, "writer")).touch(0o600, exist_ok=False)
        except FileExistsError:
            return False
        if rank:
            (self._directories[0] / self._name(run, f"writer{rank}")).touch(0o600)
        return True

    def writer_of(self, run: str, ranks: int) -> int:
        """The rank whose `claim` has succeeded."""
        names = {path.name for path in self._paths()}
        return next((rank for rank in range(ranks) if self._name(run, f"writer{rank}") in names), 0)

    def adopt(self, run: str, clock: int) -> bool:
        """Keeps an earlier run's copy like one that this process has written. False if there is none."""
        for path in filter(self._owns, self._find(run, clock)):
            if self._verified(path, clock) is not None:
                with contextlib.suppress(FileNotFoundError), path.open("r+b") as file:
                    self._maps[path], self.last_clock = np.frombuffer(mmap.mmap(file.fileno(), 0), np.uint8), clock
                    return True
        return False

    def write(self, run: str, slot: int | str, clock: int, state: State) -> None:
        """Replaces the copy in one of the run's slots, in the calling thread."""
        mapped = self.begin(run, slot, state.size)
        state.copy(body_of(mapped), slice(0, state.size))
        self.seal(mapped, clock, state.size)

    def begin(self, run: str, slot: int | str, size: int, token: bytes = bytes(TOKEN_BYTES)) -> np.ndarray:
        """Discards the copy in a slot, and returns its mapped file. The previous write must be over."""
        name = self._name(run, f"{slot}{_SEALED}")
        plain = str(slot).removesuffix(_PARTIAL)
        # The state may have become sharded, or whole again.
        other = self._name(run, f"{partial(plain) if plain == str(slot) else plain}{_SEALED}")
        by_name = {path.name: path for path in reversed(list(self._maps))}
        if other in by_name:
            self._delete([path for path in list(self._maps) if path.name == other])
        path = by_name.get(name)
        spare = -1 if path is None else len(self._maps[path]) - (_HEADER.size + size + SEAL_BYTES)
        if path is None or not 0 <= spare <= size + _SPARE_BYTES or not path.exists():
            self._delete([directory / name for directory in self._directories])
            self._recreate()
            # The size of the JSON varies a little from step to step.
            path = self._allocate(name, _HEADER.size + size + 4096)
        mapped = self._maps[path]
        mapped.data[:16] = bytes(16)
        mapped.data[16 : _HEADER.size] = token
        return mapped

    def borrow(self, run: str, slot: str, token: bytes) -> np.ndarray | None:
        """The file that another process has begun with this token, unless it is out of reach."""
        paths = (directory / self._name(run, f"{slot}{_SEALED}") for directory in self._directories)
        while slot not in self.borrowed or self.borrowed[slot][16 : _HEADER.size].tobytes() != token:
            self.borrowed.pop(slot, None)
            if (path := next(paths, None)) is None:
                return None
            with contextlib.suppress(OSError, ValueError), path.open("r+b") as file:
                self.borrowed[slot] = np.frombuffer(mmap.mmap(file.fileno(), 0), np.uint8)
        return self.borrowed[slot]

    def seal(self, mapped: np.ndarray, clock: int, size: int, sums: Sequence[int] | None = None) -> None:
        """Makes a filled file valid. Any thread may call this. By default it computes the `sums` of the blocks."""
        sums = _sums(body_of(mapped)[:size]) if sums is None else sums
        header = _HEADER.pack(self._boot, clock, size)
        body_of(mapped).data[size : size + SEAL_BYTES] = seal_of(header, sums)
        _set_header(mapped, header)
        self.last_clock = clock

    def list(self, on_all_hosts: bool = False, is_partial: bool = False) -> dict[tuple[str, int], int]:
        """The sizes of the complete copies, by run and clock: those of the whole state, or else the partial ones."""
        paths = (path for path in self._paths() if _is_partial(path) == is_partial)
        found = ((path, self._header(path)) for path in paths if on_all_hosts or self._owns(path))
        return {(_run_of(path), header[1]): header[2] for path, header in found if header is not None}

    def read(self, run: str, clock: int, is_partial: bool = False) -> bytes | None:
        """A copy, if it is intact and was not replaced while it was read."""
        found = (self._verified(path, clock) for path in self._find(run, clock, is_partial))
        return next((data for data in found if data is not None), None)

    def map(self, run: str, clock: int) -> np.ndarray | None:
        """As `read`, but it may be partial, and takes no memory. It changes when its slot is reused."""
        for path in (*self._find(run, clock), *self._find(run, clock, is_partial=True)):
            with contextlib.suppress(FileNotFoundError):
                mapped = self._maps[path] if path in self._maps else np.memmap(path, np.uint8, "r")
                header = mapped[: _HEADER.size].tobytes()
                _, at, size = _HEADER.unpack(header)
                body = body_of(mapped)[:size]
                if at == clock and body_of(mapped)[size:][:SEAL_BYTES].tobytes() == seal_of(header, _sums(body)):
                    return body
        return None

    def view(self, run: str, clock: int) -> np.ndarray | None:
        """The memory of a copy that this process has written or adopted. It changes when its slot is reused."""
        for path, mapped in self._maps.copy().items():
            boot, at, size = _HEADER.unpack_from(mapped.data)
            if at == clock and any(boot) and _run_of(path) == run and not _is_partial(path):
                return body_of(mapped)[:size]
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
        return f"{self.key}-{run}-{slot}-{self._boot.hex()}"

    def _owns(self, path: Path) -> bool:
        host = path.name.split("-")[3:]
        return host == [self._boot.hex()] if host else self._bytes(path, 0, 16) in (self._boot, bytes(16), b"")

    def _paths(self) -> set[Path]:
        found = [path for directory in self._directories for path in directory.glob(f"{self.key}-*")]
        return {*filter(_is_own_file, found), *self._maps.copy()}

    def _find(self, run: str, clock: int, is_partial: bool = False) -> Iterator[Path]:
        def matches(path: Path) -> bool:
            is_wanted = _run_of(path) == run and _is_partial(path) == is_partial
            return is_wanted and (header := self._header(path)) is not None and header[1] == clock

        # While the job trains, the copy may be replaced in the time that listing the directory takes.
        yield from filter(matches, self._maps.copy())
        yield from filter(matches, sorted(self._paths(), key=self._owns, reverse=True))

    def _verified(self, path: Path, clock: int) -> bytes | None:
        header = self._header(path)
        if header is None or header[1] != clock:
            return None
        boot, _, size = header
        data = self._bytes(path, _HEADER.size, size)
        seal = self._bytes(path, _HEADER.size + len(data), SEAL_BYTES)
        if self._header(path) != header:
            return None
        if _SEALED in path.name:
            is_intact = seal == seal_of(_HEADER.pack(*header), _sums(np.frombuffer(data, np.uint8)))
        else:
            is_intact = boot == self._boot
        if is_intact and len(data) == size:
            return data
        self.rejected.add(path)
        return None

    def _header(self, path: Path) -> tuple[bytes, int, int] | None:
        """That of a complete copy."""
        header = self._bytes(path, 0, _HEADER.size)
        return _HEADER.unpack(header) if len(header) == _HEADER.size and any(header[:16]) else None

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
                    body_of(mapped)[:] = body_of(content)
                    _set_header(mapped, content[: _HEADER.size].tobytes())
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


def partial(slot: str) -> str:
    """The slot for a copy that has only some ranks' versions."""
    return f"{slot}{_PARTIAL}"


def body_of(mapped: np.ndarray) -> np.ndarray:
    return mapped[_HEADER.size :]


def _set_header(mapped: np.ndarray, header: bytes) -> None:
    mapped.data[16 : _HEADER.size] = header[16:]
    mapped.data[:16] = header[:16]


def _sums(body: np.ndarray) -> list[int]:
    return [sum_of(body[block]) for block in blocks_of(len(body))]


def _run_of(path: Path) -> str:
    return path.name.split("-")[1]


def _is_partial(path: Path) -> bool:
    return _PARTIAL in path.name


def _is_crowded(directory: Path, size: int) -> bool:
    """Whether a file of this size would leave too little shared memory."""
    space = shutil.disk_usage(directory)
    # A file system without a limit reports no size.
    is_limited = directory.parent == _SHARED_MEMORY and space.total > 0
    return is_limited and space.free - size < min(_FREE_SHARE * space.total, _FREE_BYTES)


def _is_own_file(path: Path) -> bool:
    """Others may have added files while the directory was open to them."""
    with contextlib.suppress(FileNotFoundError):
        return path.lstat().st_uid == os.getuid()
    return False


def _private(directory: Path) -> Path:
    directory.mkdir(0o700, parents=True, exist_ok=True)
    found = directory.lstat()
    is_own = stat.S_ISDIR(found.st_mode) and found.st_uid == os.getuid()
    if is_own and found.st_mode & 0o022:
        # Kubernetes opens a volume to the pod's fsGroup at each mount.
        with contextlib.suppress(PermissionError):
            directory.chmod(0o700)
    if not is_own or directory.lstat().st_mode & 0o022:
        raise EvershardError(f"other users can write to {directory}: make it private, or pass another directory=")
    return directory
