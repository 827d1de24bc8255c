"""Handles a script's array or tensor, which may be read-only or may have outlived its memory.

One on closed shared memory, or on a mapped file that has become shorter, kills a process that reads it directly. A
system call gets an error instead. So the kernel copies the elements into a pipe.
"""

from __future__ import annotations

import ctypes
import os
from collections.abc import Sequence
from pathlib import Path

import numpy as np

#: The most pieces that ``writev`` takes.
ELEMENTS_MAX = 1024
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


def read_only_ranges() -> list[range]:
    """The addresses of this process at which a write would kill it. PyTorch does not know of them."""
    lines = (line.split(maxsplit=2) for line in Path("/proc/self/maps").read_bytes().splitlines())
    return [range(*(int(one, 16) for one in span.split(b"-"))) for span, rights, _ in lines if rights[:2] == b"r-"]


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
