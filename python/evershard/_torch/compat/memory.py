"""Handles a script's array or tensor, which may be read-only or may have outlived its memory.

One on closed shared memory, or on a mapped file that has become shorter, kills a process that reads it directly. A
system call gets an error instead. So the kernel copies the elements into a pipe.
"""

from __future__ import annotations

import array
import bisect
import ctypes
import functools
import operator
import os
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np

_writev = ctypes.PyDLL(None).writev
_writev.argtypes = (ctypes.c_int, ctypes.c_void_p, ctypes.c_int)
_writev.restype = ctypes.c_ssize_t
_bytes_at = ctypes.PyDLL(None).PyBytes_FromStringAndSize
_bytes_at.argtypes = (ctypes.c_void_p, ctypes.c_ssize_t)
_bytes_at.restype = ctypes.py_object
#: What a pipe usually holds.
PIECE_BYTES = 64 << 10


def pieces(addresses: range) -> Iterator[bytes]:
    """All of these bytes, `PIECE_BYTES` at a time. It ends where they cannot be read."""
    reader, writer = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    try:
        for start in addresses[::PIECE_BYTES]:
            piece, size = b"", min(PIECE_BYTES, addresses.stop - start)
            while len(piece) < size:
                if (written := _writev(writer, (ctypes.c_size_t * 2)(start + len(piece), size - len(piece)), 1)) <= 0:
                    return
                piece += os.read(reader, written)
            yield piece
    finally:
        os.close(reader)
        os.close(writer)


def span_of(address: int, shape: Sequence[int], strides: Sequence[int], item_size: int) -> range:
    """From the first to the last byte of an array. `strides` are in bytes."""
    reaches = [(length - 1) * stride for length, stride in zip(shape, strides)]
    start = address + sum(reach for reach in reaches if reach < 0)
    return range(start, start if 0 in shape else start + sum(map(abs, reaches)) + item_size)


def span_of_array(values: np.ndarray) -> range:
    return span_of(values.__array_interface__["data"][0], values.shape, values.strides, values.itemsize)


def addresses_in(items: tuple[object, ...]) -> bytes:
    """The ``id()`` of each item. CPython has them in the tuple's memory, which is far faster to read."""
    return _words_in(items) if _has_words() else array.array("Q", map(id, items)).tobytes()


def addresses_in_list(items: list[object]) -> bytes:
    """The same without a copy of the list, which would touch the memory of each item."""
    return _words_of(items) if _lists_have_words() else addresses_in(tuple(items))


def _words_of(items: list[object]) -> bytes:
    """No bytecode runs between the reads of the list's length, pointer and words, so no other thread resizes it."""
    pointer = ctypes.c_void_p.from_address(id(items) + list.__basicsize__ - 2 * tuple.__itemsize__)
    sizes = map(operator.mul, map(len, [items]), [tuple.__itemsize__])
    return bytes(next(map(_bytes_at, [pointer], sizes)))


@functools.cache
def _lists_have_words() -> bool:
    """The pointer and the capacity must end a list, and threads must share a lock."""
    probe: list[object] = [None, "text", []]
    is_usual = _has_words() and "t" not in sys.abiflags and list.__basicsize__ == object.__basicsize__ + 24
    return is_usual and _words_of(probe) == _words_in(tuple(probe))


def _words_in(items: tuple[object, ...]) -> bytes:
    return ctypes.string_at(id(items) + tuple.__basicsize__, tuple.__itemsize__ * len(items))


@functools.cache
def _has_words() -> bool:
    probe = (None, "text", [])  # type: ignore[var-annotated]
    return sys.implementation.name == "cpython" and _words_in(probe) == array.array("Q", map(id, probe)).tobytes()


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
