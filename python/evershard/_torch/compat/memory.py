"""Handles a script's array or tensor, which may be read-only or may have outlived its memory.

One on closed shared memory, or on a mapped file that has become shorter, kills a process that reads it directly. A
system call gets an error instead. So the kernel copies the elements into a pipe.
"""

from __future__ import annotations

import bisect
import ctypes
import os
from collections.abc import Sequence
from pathlib import Path

import numpy as np

_writev = ctypes.PyDLL(None).writev
_writev.argtypes = (ctypes.c_int, ctypes.c_void_p, ctypes.c_int)
_writev.restype = ctypes.c_ssize_t


def sample(address: int, shape: Sequence[int], strides: Sequence[int], item_size: int, count: int) -> bytes:
    """At most `count` evenly spaced elements. `strides` are in bytes. It leaves out what cannot be read."""
    pieces = _pieces(address, shape, strides, item_size, count)
    try:
        reader, writer = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    except OSError:
        return b""
    try:
        written = _writev(writer, pieces.__array_interface__["data"][0], len(pieces))
        return os.read(reader, written) if written > 0 else b""
    finally:
        os.close(reader)
        os.close(writer)


class ReadOnly:
    """The addresses of this process at which a write would kill it. PyTorch does not know of them."""

    def __init__(self) -> None:
        # A process has thousands of mappings, in ascending order. A search parses only a few.
        self._lines = Path("/proc/self/maps").read_bytes().splitlines()

    def __contains__(self, address: int) -> bool:
        after = bisect.bisect_right(self._lines, address, key=lambda line: int(line[: line.index(b"-")], 16))
        if not after:
            return False
        span, rights, _ = self._lines[after - 1].split(maxsplit=2)
        return address < int(span.partition(b"-")[2], 16) and rights[:2] == b"r-"


def _pieces(address: int, shape: Sequence[int], strides: Sequence[int], item_size: int, count: int) -> np.ndarray:
    """An array of ``struct iovec``."""
    size = 1
    is_dense = True
    for length, stride in zip(reversed(shape), reversed(strides)):
        is_dense &= length == 1 or stride == size * item_size
        size *= length
    if not size or (is_dense and size <= count):
        return np.array([[address, size * item_size]], np.intp)
    positions = np.arange(0, size, size // count + 1)
    pieces = np.full((len(positions), 2), (address, item_size), np.intp)
    for indices, stride in zip(np.unravel_index(positions, shape), strides):
        pieces[:, 0] += indices * stride
    return pieces
