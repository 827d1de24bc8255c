"""The script's small values at the points from which a restart repeats code. This is a stored format."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any

from evershard._local_state.snapshot import pack, unpack
from evershard._local_state.table import Stored
from evershard._run.values import records
from evershard._run.values.encoding import Record
from evershard._run.values.records import LATER, Entry

#: The end of the previous outermost loop, the start of the epoch, the end of its previous loop, and the loop's start.
AFTER_OUTER = "outer"
EPOCH = "epoch"
AFTER_LOOP = "previous"
LOOP = "loop"
_NEXT = "next "


class Marks:
    def __init__(self) -> None:
        #: By kind: the place, the serialized entries, and the blobs that they refer to.
        self._marks: dict[str, tuple[Any, ...]] = {}
        #: What each commit stores, and the blobs that this names.
        self.packed = b""
        self.blobs: frozenset[Stored] = frozenset()

    def load(self, packed: bytes) -> None:
        self._marks = unpack(packed) if packed else {}
        self._pack()

    def put(self, kind: str, place: Sequence[int], entries: Collection[Entry]) -> None:
        """The end of a loop counts only from `advance` on, because a restart at that end needs the earlier one."""
        if kind == EPOCH:
            self._marks = {key: mark for key, mark in self._marks.items() if key == AFTER_OUTER}
        # For a large value, the restart uses that of the commit, as it does for the model.
        small = [entry if is_small(entry.record) else entry._replace(record=LATER, links="") for entry in entries]
        key = _NEXT + kind if kind in (AFTER_OUTER, AFTER_LOOP) else kind
        if entries or self._marks:
            blobs = [list(blob) for entry in small for blob in entry.record.blobs]
            self._marks[key] = (list(place), records.serialize(small), blobs)
        self._pack()

    def advance(self) -> None:
        """The next loop begins."""
        if _NEXT + AFTER_OUTER in self._marks:
            self._marks = {AFTER_OUTER: self._marks[_NEXT + AFTER_OUTER]}
        elif _NEXT + AFTER_LOOP in self._marks:
            self._marks[AFTER_LOOP] = self._marks.pop(_NEXT + AFTER_LOOP)
        else:
            return
        self._pack()

    def place_of(self, kind: str) -> tuple[int, ...] | None:
        return tuple(self._marks[kind][0]) if kind in self._marks else None

    def entries(self, kind: str, committed: Sequence[Entry]) -> list[Entry]:
        return records.with_later(records.parse(*self._marks[kind][1]), committed)

    def _pack(self) -> None:
        self.packed = pack(self._marks) if self._marks else b""
        self.blobs = frozenset(Stored(*blob) for mark in self._marks.values() for blob in mark[2])


def is_small(record: Record) -> bool:
    return len(record.tree) + len(record.data) <= 4096 and not record.parts
