"""Asks Linux whether anything has written to a range of this process's memory, without reading that memory.

Since Linux 6.7, a ``userfaultfd`` can write-protect pages *asynchronously*: a write lifts its page's protection and
continues, with no signal and no handler. ``PAGEMAP_SCAN`` then finds such pages. This needs no privilege, and covers
every writer that uses the process's page tables, such as NumPy, native code or a system call.

Other processes and devices do not use them. So shared memory gets no guard, and a private mapping of a file only while
that file is unchanged. The caller must leave out memory that is pinned for a device: see `may_guard`.
"""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import functools
import mmap
import os
import platform
import struct
import threading
import weakref
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

import torch

from evershard._torch.compat import memory

_USERFAULTFD = {"x86_64": 323, "aarch64": 282}
_USER_MODE_ONLY = 1
_API, _REGISTER, _UNREGISTER, _WRITEPROTECT = 0xC018AA3F, 0xC020AA00, 0x8010AA01, 0xC018AA06
_API_VERSION = 0xAA
_FEATURE_WP_UNPOPULATED, _FEATURE_WP_ASYNC = 1 << 13, 1 << 15
_REGISTER_MODE_WP, _WRITEPROTECT_MODE_WP = 2, 1
_PAGEMAP_SCAN = 0xC0606610
#: With this flag, a scan fails on memory that is not registered, such as a new mapping at the same address.
_SCAN_CHECK_WPASYNC = 2
_PAGE_IS_WRITTEN = 2
_SCAN = struct.Struct("12Q")
_MADV_COLLAPSE = 25
_HUGE_PAGE_BYTES = 2 << 20

#: A file's inode, size, and times of change.
_Stamp = tuple[int, int, int, int]


class _Mapping(NamedTuple):
    addresses: range
    is_private: bool
    #: 0 unless it maps a file.
    inode: int
    path: str

    @property
    def is_memory(self) -> bool:
        return not self.inode or self.path.startswith(("/dev/shm/", "/dev/zero", "/memfd:", "/SYSV"))


class Guard:
    """A range of addresses. The kernel protects its whole pages, and the bytes around those are compared."""

    def __init__(self, addresses: range):
        self.addresses = addresses
        self.start = addresses.start + -addresses.start % mmap.PAGESIZE
        self.stop = addresses.stop - addresses.stop % mmap.PAGESIZE
        self.edges = b""
        self.files: dict[str, _Stamp] = {}

    def read_edges(self) -> bytes:
        head = ctypes.string_at(self.addresses.start, self.start - self.addresses.start)
        return head + ctypes.string_at(self.stop, self.addresses.stop - self.stop)


class Pages:
    """A process has one, because protecting a page again would hide a write from an older guard of that page."""

    def __init__(self) -> None:
        self._pid = os.getpid()
        self._lock = threading.Lock()
        self._guards: weakref.WeakSet[Guard] = weakref.WeakSet()
        self._region = ctypes.create_string_buffer(24)
        with contextlib.ExitStack() as stack:
            self._faults = _open_userfaultfd()
            stack.callback(os.close, self._faults)
            features = _FEATURE_WP_UNPOPULATED | _FEATURE_WP_ASYNC
            fcntl.ioctl(self._faults, _API, struct.pack("3Q", _API_VERSION, features, 0))
            self._pagemap = os.open("/proc/self/pagemap", os.O_RDONLY)
            stack.callback(os.close, self._pagemap)
            self._try_out()
            stack.pop_all()

    def protect(self, ranges: Sequence[range], may_share: bool = False) -> list[Guard | None]:
        """None for a range in which a write could go unnoticed, or that overlaps another guard.

        With `may_share`, only this process's writes matter, so shared memory without a name gets a guard too.
        """
        with self._lock:
            mappings = _mappings() if ranges and self._pid == os.getpid() else []
            return [self._protect(Guard(one), mappings, may_share) for one in ranges]

    def intact(self, guards: Iterable[Guard]) -> set[Guard]:
        """Those whose memory has not been written. It must still be allocated."""
        stamp_of = functools.cache(_stamp_of)
        return {one for one in guards if self._is_intact(one, stamp_of)} if self._pid == os.getpid() else set()

    def suspend(self, guard: Guard) -> None:
        """Precedes writes to the whole range, which would otherwise take a fault for each page."""
        if self._pid == os.getpid():
            with contextlib.suppress(OSError):
                self._set_protection(guard, 0)

    def renew(self, guard: Guard) -> bool:
        """Forgets the writes so far. False if later ones could go unnoticed."""
        if self._pid != os.getpid():
            return False
        try:
            self._set_protection(guard, _WRITEPROTECT_MODE_WP)
        except OSError:
            return False
        guard.edges = guard.read_edges()
        return True

    def release(self, guard: Guard) -> None:
        # In a forked process, the descriptors still stand for the parent's memory.
        if self._pid == os.getpid():
            with self._lock, contextlib.suppress(OSError):
                self._guards.discard(guard)
                fcntl.ioctl(self._faults, _UNREGISTER, struct.pack("2Q", guard.start, guard.stop - guard.start))

    def _protect(self, guard: Guard, mappings: Sequence[_Mapping], may_share: bool) -> Guard | None:
        size = guard.stop - guard.start
        own = [one for one in mappings if one.addresses.start < guard.stop and guard.start < one.addresses.stop]
        if size <= 0 or not own or any(one.start < guard.stop and guard.start < one.stop for one in self._guards):
            return None
        for mapping in own:
            if may_share and mapping.is_memory and mapping.path.endswith("(deleted)"):
                continue
            if not mapping.is_private:
                return None
            if mapping.inode:
                stamp = _stamp_of(mapping.path)
                if stamp is None or stamp[0] != mapping.inode:
                    return None
                guard.files[mapping.path] = stamp
        # Beyond the end of a file that has become shorter, reading the edges would kill the process.
        if guard.files and not list(memory.pieces(guard.addresses[-1:])):
            return None
        try:
            fcntl.ioctl(self._faults, _REGISTER, struct.pack("4Q", guard.start, size, _REGISTER_MODE_WP, 0))
            self._set_protection(guard, _WRITEPROTECT_MODE_WP)
        except OSError:
            return None
        guard.edges = guard.read_edges()
        self._guards.add(guard)
        return guard

    def _set_protection(self, guard: Guard, mode: int) -> None:
        fcntl.ioctl(self._faults, _WRITEPROTECT, struct.pack("3Q", guard.start, guard.stop - guard.start, mode))

    def _is_intact(self, guard: Guard, stamp_of: Callable[[str], _Stamp | None]) -> bool:
        if any(stamp_of(path) != stamp for path, stamp in guard.files.items()):
            return False
        # The kernel reports at most one region with one page.
        where = (guard.start, guard.stop, 0, ctypes.addressof(self._region), 1, 1)
        request = _SCAN.pack(_SCAN.size, _SCAN_CHECK_WPASYNC, *where, 0, _PAGE_IS_WRITTEN, 0, _PAGE_IS_WRITTEN)
        try:
            regions = fcntl.ioctl(self._pagemap, _PAGEMAP_SCAN, bytearray(request))
        except OSError:
            return False
        return not regions and guard.read_edges() == guard.edges

    def _try_out(self) -> None:
        """A sandbox's kernel may accept the calls without doing their work."""
        with mmap.mmap(-1, mmap.PAGESIZE, mmap.MAP_PRIVATE) as page:
            start = ctypes.addressof(ctypes.c_char.from_buffer(page))
            page[0] = 1
            guards = [one for one in self.protect([range(start, start + mmap.PAGESIZE)]) if one is not None]
            before = self.intact(guards)
            page[0] = 2
            after = self.intact(guards)
        self._guards.clear()
        if not before or after:
            raise OSError("the kernel does not report written pages")


def use_huge_pages(addresses: range) -> None:
    """A guard that is renewed often then costs one page table entry for 2 MiB. The kernel may decline."""
    start = addresses.start + -addresses.start % _HUGE_PAGE_BYTES
    if (size := (addresses.stop - start) // _HUGE_PAGE_BYTES * _HUGE_PAGE_BYTES) > 0:
        ctypes.CDLL(None).madvise(ctypes.c_void_p(start), ctypes.c_size_t(size), _MADV_COLLAPSE)


def is_file(addresses: range) -> bool:
    """Whether reading them could wait for a disk."""
    return any(addresses.start in one.addresses and not one.is_memory for one in _mappings())


def may_guard(tensor: torch.Tensor) -> bool:
    """A device writes to pinned memory unseen. In older PyTorch, asking for that would initialize CUDA."""
    return tensor.is_cpu and not (torch.cuda.is_initialized() and tensor.is_pinned())


def of_process() -> Pages | None:
    """None on an older kernel, or if a seccomp profile refuses ``userfaultfd``, as Docker's default one does."""
    return _opened(os.getpid())


@functools.cache
def _opened(pid: int) -> Pages | None:
    try:
        return Pages()
    except OSError:
        return None


def _open_userfaultfd() -> int:
    if (number := _USERFAULTFD.get(platform.machine())) is None:
        raise OSError("the number of userfaultfd on this architecture is unknown")
    flags = ctypes.c_long(os.O_CLOEXEC | _USER_MODE_ONLY)
    descriptor = int(ctypes.CDLL(None, use_errno=True).syscall(ctypes.c_long(number), flags))
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), "userfaultfd has failed")
    return descriptor


def _mappings() -> list[_Mapping]:
    found = []
    for line in Path("/proc/self/maps").read_bytes().splitlines():
        span, permissions, _, _, inode, *path = line.split(maxsplit=5)
        addresses = range(*(int(one, 16) for one in span.split(b"-")))
        found.append(_Mapping(addresses, permissions.endswith(b"p"), int(inode), os.fsdecode(b"".join(path))))
    return found


def _stamp_of(path: str) -> _Stamp | None:
    try:
        found = os.stat(path)
    except OSError:
        return None
    return found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns
