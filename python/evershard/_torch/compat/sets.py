"""Reads and restores the hash table of a set, which decides the order of its items and of ``pop()``.

That order depends on the set's history, so adding the same items again gives another one. Python has no interface for
the table. A self-test decides whether this module may use its memory.
"""

from __future__ import annotations

import array
import ctypes
import functools
import sys
import zlib
from collections.abc import Sequence

import numpy as np

_EMPTY, _USED, _REMOVED = range(3)
_SMALL_TABLE = 8
#: A checksum of the hashes, and where ``pop()`` continues.
_HEAD_BYTES = 8


class _Set(ctypes.Structure):
    """CPython's, after the header of an object. The table has the address and the hash of each item."""

    _fields_ = tuple((name, ctypes.c_ssize_t) for name in ("fill", "used", "mask", "table", "hash", "finger"))


def layout_of(items: set[object]) -> bytes:
    """Needs `is_supported`. The table's entries are in the order of iteration."""
    fields = _fields_of(items)
    keys, codes = _table_of(fields).T
    states = (keys != 0).astype(np.uint8) + (codes == -1)
    head = (zlib.crc32(codes[states == _USED].tobytes()), fields.finger & fields.mask)
    return array.array("I", head).tobytes() + states.tobytes()


def fill(target: set[object], items: Sequence[object], layout: bytes) -> None:
    """Without a `layout`, or if the items have other hashes in this process, as texts do, the order is arbitrary."""
    set.clear(target)
    if layout and is_supported():
        _fill(target, items, layout)
    set.update(target, () if set.__len__(target) else items)


@functools.cache
def is_supported() -> bool:
    probe: set[object] = set(range(0, 700, 7))
    probe.pop()
    if sys.implementation.name != "cpython" or set.__basicsize__ < object.__basicsize__ + ctypes.sizeof(_Set):
        return False
    fields = _fields_of(probe)
    if (fields.fill, fields.used, fields.hash, fields.finger, fields.mask & (fields.mask + 1)) != (100, 99, -1, 1, 0):
        return False
    table = _table_of(fields)
    if (table[0, 1], *table[7]) != (-1, id(7), 7):
        return False
    copy: set[object] = set()
    _fill(copy, list(probe), layout_of(probe))
    for one in (probe, copy):
        one.update((512, 1024))
    return len(copy) == len(probe) and all(probe.pop() == copy.pop() for _ in range(len(probe)))


def _fill(target: set[object], items: Sequence[object], layout: bytes) -> None:
    """Leaves the empty `target` empty unless the layout fits the items."""
    checksum, finger = array.array("I", layout[:_HEAD_BYTES])
    states = layout[_HEAD_BYTES:]
    codes = array.array("q", map(hash, items))
    is_valid = states.count(_USED) == len(items) and _EMPTY in states and max(states) <= _REMOVED
    if not is_valid or zlib.crc32(codes) != checksum:
        return
    # Removed numbers leave a table of that size, and the address that marks a removed entry.
    numbers = set(range(len(states) // 2 - 1 if len(states) > _SMALL_TABLE else 1))
    set.update(target, numbers)
    for number in numbers:
        set.remove(target, number)
    fields = _fields_of(target)
    if fields.mask + 1 != len(states):
        return
    removed = (ctypes.c_ssize_t.from_address(fields.table).value, -1)
    used = iter(zip(map(id, items), codes))
    entries = (next(used) if state == _USED else removed if state else (0, 0) for state in states)
    table = array.array("q", (word for entry in entries for word in entry))
    for item in items:
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(item))
    ctypes.memmove(fields.table, table.tobytes(), 16 * len(states))
    fields.fill = len(states) - states.count(_EMPTY)
    fields.used = len(items)
    fields.finger = finger


def _table_of(fields: _Set) -> np.ndarray:
    """A copy."""
    return np.frombuffer(ctypes.string_at(fields.table, 16 * (fields.mask + 1)), np.int64).reshape(-1, 2)


def _fields_of(items: set[object]) -> _Set:
    return _Set.from_address(id(items) + object.__basicsize__)
