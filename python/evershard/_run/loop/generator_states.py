"""The generators' states where the loops of an epoch left off, from which a restart repeats the draws between them.

Each commit copies these marks, so old ones move to the state table in chunks. A chunk names the one before it. A loop
without a mark has that of the previous loop. This is a stored format.
"""

from __future__ import annotations

import zlib
from typing import Any

from evershard._local_state.snapshot import pack, unpack
from evershard._local_state.table import MARKS, Stored
from evershard._run.stored.differences import Differences
from evershard._run.stored.membership import Membership
from evershard._run.stored.position import EPOCH_START, Position
from evershard.job import step_of

#: The key of the newest chunk among the marks. The others are `EPOCH_START` and the numbers of loops.
_CHUNK = -2
_MARKS_PER_CHUNK = 8


class GeneratorStates:
    """`at` is the run's loaded position."""

    def __init__(self, job: Membership, at: Position, is_distributed: bool, differences: Differences):
        self._job, self._at = job, at
        # Ranks that commit together can share equal chunks.
        self._owner = "" if is_distributed else str(job.rank)
        self._chunks: list[Stored] = []
        self._obsolete: list[Stored] = []
        self._loaded: dict[int, Any] = dict(at.marks)
        self._last = self._loaded.get(EPOCH_START)
        self._read_chunks(differences)

    def after(self, loop: int) -> Any:
        """The mark of a loop that a restart skips. Call it for each of them in order."""
        self._last = self._loaded.pop(loop, self._last)
        return self._last

    def before_loop(self, loop: int) -> None:
        marks = self._at.marks
        ended = sorted(key for key in marks if EPOCH_START <= key < loop)
        if len(ended) < 2:
            return
        if marks[ended[-1]] == marks[ended[-2]]:
            del marks[ended.pop()]
        if len(old := ended[1:-1]) >= _MARKS_PER_CHUNK:
            self._note_new_epoch()
            chunk = {key: marks[key] for key in (_CHUNK, *old) if key in marks}
            # The place keeps equal chunks of two epochs apart.
            data = zlib.compress(pack((self._at.place, chunk)), 1)
            self._chunks.append(self._job.table.put(MARKS, self._owner, 0, data))
            self._at.marks = {key: marks[key] for key in marks if key not in chunk}
            self._at.marks[_CHUNK] = tuple(self._chunks[-1])

    def after_commit(self) -> None:
        """Removes the chunks of finished epochs."""
        self._note_new_epoch()
        if self._obsolete:
            step_of(self._job.join()).drain()
            self._job.table.remove(MARKS, *self._obsolete)
            self._obsolete = []

    def _note_new_epoch(self) -> None:
        if self._chunks and _CHUNK not in self._at.marks:
            self._obsolete, self._chunks = self._obsolete + self._chunks, []

    def _read_chunks(self, differences: Differences) -> None:
        while _CHUNK in self._loaded:
            self._chunks.append(Stored(*self._loaded.pop(_CHUNK)))
            if (data := self._job.table.get(MARKS, self._chunks[-1])) is not None:
                self._loaded.update(unpack(zlib.decompress(data))[1])
            else:
                cause = "lacks the generators' states after the early loops of this epoch, and would draw other numbers"
                differences.stop("values", cause, f"use `evershardctl run rewind {self._job.name}`")
        if self._chunks and self._chunks[0].run != self._owner:
            # A worker that a resize has added starts with the state of the first, which will remove its chunks.
            self._at.marks, self._chunks = dict(self._loaded), []
