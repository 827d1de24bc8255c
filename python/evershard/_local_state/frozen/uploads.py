"""The rows of frozen tensors in a job's state table. Only the first rank writes and removes them.

Invariants:
- a state refers to an upload only after all of its rows are acknowledged, so every checkpoint with that state has them;
- rows are removed only when all states that the cluster has are newer than the last one that refers to them, and one of
  those is of a clock that the job has reached;
- each upload gets new ids, so a fenced worker cannot remove the rows that its successor writes.
"""

from __future__ import annotations

import contextlib
import dataclasses
import math
import sys
import time
from collections.abc import Iterable, Mapping

import numpy as np
import torch

from evershard._local_state.codec import Reference
from evershard._local_state.frozen.checksums import flat, size_of
from evershard._local_state.store import Store
from evershard._local_state.table import PIECE_BYTES, StateTable, frozen_ids, new_frozen_id
from evershard.cluster import Cluster
from evershard.errors import AlreadyClosed, EvershardError, Fenced, JobAborted, TooLarge, UnknownJob

#: After this time, a commit leaves the other pieces of its uploads to later commits.
COMMIT_SECONDS = 0.25
#: Between two attempts to remove unused rows, and after a failed upload.
TIDY_SECONDS, RETRY_SECONDS = 5.0, 60.0
#: How long an upload that has filled a quota waits for that space to be free again.
QUOTA_SECONDS, _POLL_SECONDS = 15.0, 0.2
#: An upload of this size delays the start noticeably.
_ANNOUNCED_BYTES_MIN = 256 << 20
_ENDED = (Fenced, JobAborted, UnknownJob, AlreadyClosed)


@dataclasses.dataclass
class _Upload:
    ids: np.ndarray
    size: int
    written: int = 0
    #: That of the newest state that may refer to it.
    last_clock: int | None = None


class Uploads:
    """By checksum, so equal tensors share one."""

    def __init__(self, cluster: Cluster, store: Store):
        self._store = store
        self._cluster = cluster
        self._connection: Cluster | None = None
        self._uploads: dict[str, _Upload] = {}
        #: The rows that no later state will refer to.
        self._unused: list[_Upload] = []
        self._next_id = new_frozen_id()
        self._writes_from = self._tidies_from = -math.inf
        self._has_reported = False

    def adopt(self, loaded: Iterable[Reference], strays: np.ndarray, clock: int) -> None:
        """Takes over the rows of earlier starts: those of the state of `clock`, and all others."""
        for one in loaded:
            self._uploads[one.checksum] = _Upload(frozen_ids(one.first_id, one.size), one.size, one.size, clock)
        for checksum, upload in list(self._uploads.items()):
            # The load has not read the rows of a tensor that the script had built itself.
            if not self._table.has_rows(upload.ids[[0, -1]]):
                self._unused.append(self._uploads.pop(checksum))
        if len(strays):
            has_older = any(one.clock < clock for one in self._store.read()[1].stored)
            self._unused.append(_Upload(strays, 0, last_clock=clock - 1 if has_older else None))

    def complete(self) -> dict[str, int]:
        """The first id of each upload that a state may refer to."""
        return {checksum: int(one.ids[0]) for checksum, one in self._uploads.items() if one.written == one.size}

    def note_use(self, checksum: str, clock: int) -> None:
        """Precedes the copy of a state with that reference. The ranks discard a state whose upload was given up."""
        if checksum in self._uploads:
            self._uploads[checksum].last_clock = clock

    def write(self, wanted: Mapping[str, torch.Tensor], is_start: bool) -> None:
        """Continues the uploads of these tensors, and gives up the others. The start finishes them all."""
        for checksum in self._uploads.keys() - wanted.keys():
            self._unused.append(self._uploads.pop(checksum))
        self.tidy()
        lacking = {key: one for key, one in wanted.items() if not self._is_complete(key)}
        if not lacking or time.monotonic() < self._writes_from:
            return
        # Without uploads of the state, old rows cannot be removed, and must not pile up.
        if not is_start and sum(one.size for one in self._unused) > sum(map(size_of, wanted.values())):
            return
        if is_start and (size := sum(map(size_of, lacking.values()))) >= _ANNOUNCED_BYTES_MIN:
            self._say(f"uploads its {size >> 20} MiB of frozen layers once, before it trains")
        try:
            self._write(lacking, math.inf if is_start else time.monotonic() + COMMIT_SECONDS)
        except _ENDED:
            # The tick reports this.
            self._writes_from = math.inf
        except EvershardError as error:
            self._give_up(error)

    def tidy(self, is_end: bool = False) -> None:
        """Removes the rows that no state needs. What fails is left to a later call, or to the next start."""
        if is_end:
            self._drop_unreferenced()
        if not self._unused or (time.monotonic() < self._tidies_from and not is_end):
            return
        self._tidies_from = time.monotonic() + TIDY_SECONDS
        with contextlib.suppress(EvershardError):
            clock, record = self._store.read()
            oldest = min((one.clock for one in record.stored), default=math.inf)
            kept = []
            for one in self._unused:
                if one.last_clock is None or one.last_clock < oldest <= clock:
                    self._require_unfenced()
                    self._table.remove_rows(one.ids)
                else:
                    kept.append(one)
            self._unused = kept

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()
        self._connection = None

    @property
    def _table(self) -> StateTable:
        """On a connection of its own, whose failures do not reach the training's pushes."""
        if self._connection is None:
            self._connection = self._cluster._another()
        return StateTable(self._connection, self._store.job)

    def _is_complete(self, checksum: str) -> bool:
        return (upload := self._uploads.get(checksum)) is not None and upload.written == upload.size

    def _write(self, tensors: Mapping[str, torch.Tensor], deadline: float) -> None:
        for checksum, tensor in tensors.items():
            data = flat(tensor)
            if checksum not in self._uploads:
                self._uploads[checksum] = _Upload(frozen_ids(self._next_id, len(data)), len(data))
                self._next_id += len(self._uploads[checksum].ids)
            upload = self._uploads[checksum]
            while upload.written < upload.size:
                self._require_unfenced()
                piece = data[upload.written : upload.written + PIECE_BYTES].cpu().numpy()
                self._table.put_frozen(int(upload.ids[0]), upload.written, piece)
                upload.written += len(piece)
                if time.monotonic() >= deadline:
                    return

    def _give_up(self, error: EvershardError) -> None:
        """Another attempt would fill a quota again, which the tables need more."""
        self._writes_from = math.inf if isinstance(error, TooLarge) else time.monotonic() + RETRY_SECONDS
        self.close()
        self.tidy(is_end=True)
        if isinstance(error, TooLarge):
            self._await_space()
        if not self._has_reported:
            self._has_reported = True
            self._say(f"copies its frozen layers at every step, because it could not upload them: {error}")

    def _await_space(self) -> None:
        """Until the servers have noticed the removal, they would refuse the training's pushes too."""
        deadline = time.monotonic() + QUOTA_SECONDS
        with contextlib.suppress(EvershardError):
            while time.monotonic() < deadline:
                try:
                    self._table.put_frozen(self._next_id, 0, np.zeros(1, np.uint8))
                    return self._table.remove_rows(frozen_ids(self._next_id, 1))
                except TooLarge:
                    self.close()
                    time.sleep(_POLL_SECONDS)

    def _drop_unreferenced(self) -> None:
        for checksum in [key for key, one in self._uploads.items() if one.last_clock is None]:
            self._unused.append(self._uploads.pop(checksum))

    def _require_unfenced(self) -> None:
        self._store.handle.get(self._store.rank)

    def _say(self, text: str) -> None:
        kind = "job" if self._store.attached is None else "run"
        with contextlib.suppress(OSError, ValueError):
            print(f"{kind} {self._store.job!r} {text}", file=sys.stderr, flush=True)
