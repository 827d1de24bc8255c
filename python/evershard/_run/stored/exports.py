"""Remembers the rows that a run has exported into plain files. See layers/exports.py."""

from __future__ import annotations

import zlib

import torch

from evershard._resume.table import Note, StateTable
from evershard._torch.layers import exports
from evershard.errors import EvershardError
from evershard.table import Table

#: This many fit into a note that is written atomically.
_ENTRIES_MAX = 320


class _Log:
    """The note maps a checksum of a table's name and rows to their origin. It is a stored format."""

    def add(self, table: Table, rows: torch.Tensor, origin: int) -> bool:
        try:
            notes = _notes_of(table)
            if notes is None:
                return False
            entries = notes.read(Note.EXPORTS)
            key = _checksum(table, rows)
            if entries.get(key) != origin:
                entries.pop(key, None)
                entries[key] = origin
                notes.write(Note.EXPORTS, dict([*entries.items()][-_ENTRIES_MAX:]))
        except EvershardError:
            return False
        return True

    def origin_of(self, table: Table, rows: torch.Tensor) -> int | None:
        notes = _notes_of(table)
        entries = {} if notes is None else notes.read(Note.EXPORTS)
        return entries.get(_checksum(table, rows)) if entries else None


def install() -> None:
    exports.log = _Log()


def _notes_of(table: Table) -> StateTable | None:
    """Of the run whose name is the longest prefix of the table's."""
    existing = set(table.cluster.tables())
    name = table.name
    while name:
        notes = StateTable(table.cluster, name)
        if notes.name in existing:
            return notes
        name = name.rpartition(".")[0]
    return None


def _checksum(table: Table, rows: torch.Tensor) -> str:
    values = rows.detach().to("cpu", torch.float32).contiguous().numpy()
    return f"{zlib.crc32(values.data, zlib.crc32(table.name.encode())):08x}"
