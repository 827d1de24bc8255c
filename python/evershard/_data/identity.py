"""Recognizes leased data and streams without a call of the script's code. `Identity` is a stored format."""

from __future__ import annotations

import os
import weakref
import zlib
from collections.abc import Iterator, Sequence
from typing import NamedTuple

#: Of this many evenly spaced partitions, the files count with their sizes, and this many of their first and last bytes.
_PARTITIONS_MAX = 16
_END_BYTES = 4096


class Identity(NamedTuple):
    fingerprint: str
    #: None if this host has none of them.
    files: str | None
    #: False if the partitions are only numbers, behind which ``read=`` may have any samples.
    names_samples: bool

    def matches(self, other: Identity) -> bool:
        """Trained files may have been deleted."""
        has_same_files = self.files == other.files or self.files is None or other.files is None
        return self.fingerprint == other.fingerprint and has_same_files


class Origin:
    """Belongs to one `Partitions` or `Stream`, and lives as long."""

    def __init__(self, fingerprint: int, partitions: Sequence[object] = (), has_reader: bool = False):
        self._fingerprint = fingerprint
        self._names = list(_names_in(partitions[:: len(partitions) // _PARTITIONS_MAX + 1]))
        self._has_reader = has_reader
        live.add(self)

    def identify(self) -> Identity:
        sums = list(map(_checksum_of_file, self._names))
        has_files = any(one is not None for one in sums)
        files = f"{zlib.crc32(repr(sums).encode()):08x}" if has_files else None
        return Identity(f"{self._fingerprint:016x}", files, bool(self._names) or not self._has_reader)


#: Those of this process, except for copies.
live: weakref.WeakSet[Origin] = weakref.WeakSet()


def _names_in(value: object) -> Iterator[str]:
    if isinstance(value, (str, bytes, os.PathLike)):
        yield os.fsdecode(value)
    elif isinstance(value, (list, tuple, dict)):
        for part in list(value.values() if isinstance(value, dict) else value)[:_PARTITIONS_MAX]:
            yield from _names_in(part)


def _checksum_of_file(path: str) -> tuple[int, int] | None:
    """A pipe must not be opened."""
    if not os.path.isfile(path):
        return None
    try:
        with open(path, "rb") as file:
            first = file.read(_END_BYTES)
            size = file.seek(0, os.SEEK_END)
            file.seek(max(size - _END_BYTES, 0))
            return size, zlib.crc32(first + file.read(_END_BYTES))
    except OSError:
        return None
