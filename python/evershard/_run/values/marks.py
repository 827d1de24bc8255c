"""The script's small values at the points from which a restart repeats code. This is a stored format."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from evershard._local_state.snapshot import pack, unpack
from evershard._local_state.table import Stored
from evershard._run.values import records
from evershard._run.values.encoding import Record
from evershard._run.values.records import Entry

#: The end of the previous outermost loop, the start of the epoch, the end of its previous loop, and the loop's start.
AFTER_OUTER = "outer"
EPOCH = "epoch"
AFTER_LOOP = "previous"
LOOP = "loop"
_NEXT = "next "
#: Stands for a large value. The restart uses that of the commit, as it does for the model.
_LATER = Record('["later"]')


class Marks:
    def __init__(self) -> None:
        #: By kind: the place, the serialized entries, and the blobs that they refer to.
        self._marks: dict[str, tuple[Any, ...]] = {}
        #: What each commit stores.
        self.packed = b""

    def load(self, packed: bytes) -> None:
        self.packed = packed
        self._marks = unpack(packed) if packed else {}

    def put(self, kind: str, place: Sequence[int], entries: Sequence[Entry], blobs: Sequence[Stored]) -> None:
        """The end of a loop counts only from `advance` on, because a restart at that end needs the earlier one."""
        if kind == EPOCH:
            self._marks = {key: mark for key, mark in self._marks.items() if key == AFTER_OUTER}
        small = [entry if _is_small(entry.record) else entry._replace(record=_LATER, links="") for entry in entries]
        key = _NEXT + kind if kind in (AFTER_OUTER, AFTER_LOOP) else kind
        if entries or self._marks:
            self._marks[key] = (list(place), records.serialize(small), [list(blob) for blob in blobs])
        self.packed = pack(self._marks) if self._marks else b""

    def advance(self) -> None:
        """The next loop begins."""
        if _NEXT + AFTER_OUTER in self._marks:
            self._marks = {AFTER_OUTER: self._marks[_NEXT + AFTER_OUTER]}
        elif _NEXT + AFTER_LOOP in self._marks:
            self._marks[AFTER_LOOP] = self._marks.pop(_NEXT + AFTER_LOOP)
        else:
            return
        self.packed = pack(self._marks)

    def place_of(self, kind: str) -> tuple[int, ...] | None:
        return tuple(self._marks[kind][0]) if kind in self._marks else None

    def entries(self, kind: str, committed: Sequence[Entry]) -> list[Entry]:
        later = {entry.place: entry.record for entry in committed}
        found = records.parse(*self._marks[kind][1])
        found = [entry for entry in found if entry.record.tree != _LATER.tree or entry.place in later]
        return [
            entry._replace(record=later[entry.place]) if entry.record.tree == _LATER.tree else entry for entry in found
        ]

    def blobs(self) -> set[Stored]:
        return {Stored(*blob) for mark in self._marks.values() for blob in mark[2]}


def _is_small(record: Record) -> bool:
    """A list's log may lose its blobs while the mark lasts."""
    return len(record.tree) + len(record.data) <= 4096 and not record.parts and not record.tree.startswith('["log"')
