"""The local state on the cluster: the record that says which copies are valid, and the uploads that it lists."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

import numpy as np

from evershard._local_state.table import ATTACHED, Note, StateTable, Stored
from evershard._polling import pause
from evershard.errors import Conflict, DeadlineExceeded, EvershardError, TooLarge

if TYPE_CHECKING:
    from evershard import _evershard
    from evershard.cluster import Cluster

#: All have the same fields. A record is written in the last one only if it has a state in a slot.
_FORMATS = (1, 2, 3)
_ATTEMPTS = 16
_POLL_SECONDS, _UPLOAD_SECONDS_MAX = 0.1, 1800.0
_MIRROR_SLOTS = 2
#: How long a restart waits for a node whose attempts to store a mirror fail.
FAILING_SECONDS_MAX = 30.0


@dataclasses.dataclass
class Record:
    """The current run has made the copies after the clock `since`. That of `since` itself is from the run `before`."""

    run: str = ""
    since: int = 0
    before: str = ""
    stored: list[Stored] = dataclasses.field(default_factory=list)
    version: int = 0
    is_shared: bool = False

    @classmethod
    def parse(cls, encoded: bytes) -> Record:
        fields = json.loads(encoded)
        if fields.pop("format") not in _FORMATS:
            raise EvershardError("the job's local state has a newer format: upgrade the evershard package")
        stored = [Stored(*one) for one in fields.pop("stored")]
        return cls(**fields, stored=stored)

    def valid(self) -> list[Stored]:
        return [one for one in self.stored if self.run_of(one.clock) == one.run]

    def run_of(self, clock: int) -> str | None:
        """The run whose copy of this clock is valid."""
        return self.run if clock > self.since else self.before if clock == self.since else None

    def find(self, clock: int) -> Stored | None:
        return next((one for one in self.stored if (one.run, one.clock) == (self.run_of(clock), clock)), None)


class Store:
    """The state of one rank, or with `is_shared` that of all ranks."""

    def __init__(self, cluster: Cluster, job: str, handle: _evershard.LocalStateHandle, rank: int, is_shared: bool):
        self.handle, self.rank, self.is_shared = handle, rank, is_shared
        self.job, self._records = job, handle
        # A connection of its own does not wait for the training's pushes.
        self._cluster = cluster._another()
        self.table = StateTable(self._cluster, job)
        #: For a `Run`, whose table has notes: the attachments to keep.
        self.attached: Sequence[Stored] | None = None
        self._native_mirror: _evershard.MirrorHandle | None = None
        self._has_mirrored = False
        self._rows: int | None = None

    def another(self) -> Store:
        """The same state through a separate connection."""
        other = Store(self._cluster, self.job, self.handle, self.rank, self.is_shared)
        other.attached = self.attached
        other._records = self._records
        return other

    def outlast_fencing(self) -> None:
        """From now on, reads and uploads work until a successor has called `begin`. `handle` is fenced as before."""
        self._records = self.handle.after_fencing()

    def close(self) -> None:
        self._cluster.close()

    def read(self, rank: int | None = None) -> tuple[int, Record]:
        """The current clock and the record; an empty one if there is none."""
        clock, found = self._records.get(self.rank if rank is None else rank)
        if found is None:
            return clock, Record()
        return clock, dataclasses.replace(Record.parse(found[2]), version=found[0], is_shared=found[1])

    def mirror(self, run: str, clock: int, data: np.ndarray) -> None:
        """Returns when a node has this copy in its memory."""
        self._node().put(run, clock, data, _MIRROR_SLOTS)
        self._has_mirrored = True

    def is_mirrored(self, clock: int) -> bool:
        return self._has_mirrored and self._node().holds(clock)

    def is_receiving(self) -> bool:
        """Whether a node takes an upload, or the table has changed since the last call. False if that is unknown."""
        before = self._rows
        try:
            if self._cluster._connection().is_uploading(self.job, self.rank):
                return True
            self._rows = self.table.size()
        except EvershardError:
            return False
        return before not in (None, self._rows)

    def await_mirror(self, rank: int) -> Record:
        """A rank's record, once no node has a state left to store for it."""
        began = healthy = time.monotonic()
        while (error := self._cluster._connection().mirrored(self.job, rank)) is not None:
            now = time.monotonic()
            healthy = healthy if error else now
            if now - healthy > FAILING_SECONDS_MAX or now - began > _UPLOAD_SECONDS_MAX:
                raise unstored(self.job, error)
            pause(began, _POLL_SECONDS)
        return self.read(rank)[1]

    def request_upload(self, clock: int) -> None:
        """Asks the first rank for an upload, as a reader does."""
        self._cluster._connection().local_state(self.job, clock)

    def await_upload(self, clock: int, seconds: float) -> Record:
        """The record once it has this clock, or once no row has arrived for `seconds`."""
        began = changed = time.monotonic()
        rows = None
        while (record := self.read()[1]).version and not record.find(clock):
            before, rows, now = rows, self.table.size(), time.monotonic()
            changed = changed if rows == before else now
            if now - changed > seconds or now - began > _UPLOAD_SECONDS_MAX:
                break
            pause(began, _POLL_SECONDS)
        return record

    def begin(
        self,
        run: str,
        clock: int,
        before: str,
        workers: int,
        loaded: memoryview | None,
        frozen: Sequence[np.ndarray],
    ) -> np.ndarray:
        """Records a new run, which ends the uploads of fenced workers, and removes what failed uploads have left.

        A node may be storing its mirror of the `loaded` state meanwhile. `frozen` has the ids that this state refers
        to. Returns the other ids of frozen tensors, which stay.
        """

        def arriving() -> list[Stored]:
            return [] if loaded is None or record.find(clock) else [Stored.of(before, clock, loaded)]

        self.table.create()
        for _ in range(_ATTEMPTS):
            previous = self.read()[1]
            record = Record(run, clock, before, version=previous.version)
            usable = [one for one in previous.stored if one.clock < clock or (one.clock, one.run) == (clock, before)]
            record.stored = sorted(usable, key=lambda one: one.clock)[-1:]
            with contextlib.suppress(Conflict):
                self._write(clock, record)
                break
        else:
            raise Conflict("other workers keep changing the record of the job's local state")
        for old in set(previous.stored) - set(record.stored):
            self.table.remove(self.rank, old)
        if self.rank:
            return np.empty(0, np.uint64)
        own = [0, ATTACHED] if workers <= ATTACHED else [0]
        ranks = range(ATTACHED + 1) if self.is_shared else own
        return self.table.remove_strays(ranks, record.stored, self.attached, arriving, frozen)

    def upload(self, run: str, clock: int, read: Callable[[], bytes | None]) -> bool:
        """Stores a state, and removes those that the job has passed. False if neither a node nor `read` has it."""
        if self._has_mirrored and self._node().store(run, clock, None):
            return True
        if (data := read()) is None:
            return False
        with contextlib.suppress(TooLarge):
            return self._node().store(run, clock, np.frombuffer(data, np.uint8))
        self._upload_rows(run, clock, data)
        return True

    def upload_next(self, run: str, clock: int, data: np.ndarray) -> bool:
        """Stores the state of a coming commit over that of the last one but one. False if another run has begun."""
        now, record = self.read()
        kept = [one for one in record.stored if one.clock <= now][-1:]
        new = self.table.overwrite_slot(self.rank, run, clock, data, kept)
        for _ in range(_ATTEMPTS):
            now, record = self.read()
            if record.run_of(clock) != run:
                return False
            earlier = [one for one in record.stored if one.slot != new.slot and one.clock <= now]
            replaced = set(record.stored) - set(earlier[-1:])
            record.stored = [*earlier[-1:], new]
            try:
                self._write(now, record)
            except Conflict:
                continue
            for old in replaced:
                self.table.remove_replaced(self.rank, old, new)
            return True
        raise Conflict("other workers keep changing the record of the job's local state")

    def _upload_rows(self, run: str, clock: int, data: bytes) -> None:
        """Does a node's work, for a state that fits into no node's ``mirror_bytes``."""
        new = self.table.put(self.rank, run, clock, data)
        for _ in range(_ATTEMPTS):
            now, record = self.read()
            if record.find(clock) is not None or record.run_of(clock) != run:
                return
            known = sorted([*record.stored, new], key=lambda one: one.clock)
            first = max((one.clock for one in known if one.clock <= now), default=now)
            record.stored = [one for one in known if one.clock >= first]
            try:
                self._write(now, record)
            except Conflict:
                continue
            for old in (one for one in known if one.clock < first):
                self.table.remove(self.rank, old)
            return
        raise Conflict("other workers keep changing the record of the job's local state")

    def download(self, rank: int, stored: Stored) -> bytes | None:
        """None if its rows are missing or changed."""
        return self.table.get(rank, stored)

    def index(self, clock: int, record: Record) -> None:
        """Repeats the record in the table, because a following cluster has no jobs."""
        if self._has_index:
            self.table.write(Note.INDEX, {"clock": clock, "stored": record.valid()})

    @property
    def _has_index(self) -> bool:
        return self.attached is not None and self.rank == 0

    def _node(self) -> _evershard.MirrorHandle:
        if self._native_mirror is None:
            self._native_mirror = self._records.mirror(self._cluster._connection(), self.rank, self._has_index)
        return self._native_mirror

    def _write(self, clock: int, record: Record) -> None:
        # A checkpoint may follow the record at once.
        self.index(clock, record)
        fields = {name: getattr(record, name) for name in ("run", "since", "before", "stored")}
        clocks = [one.clock for one in record.valid()]
        encoded = json.dumps({"format": 3 if any(one.slot for one in record.stored) else 2, **fields}).encode()
        self._records.set((self.rank, self.is_shared, self.table.name), record.version + 1, clocks, encoded)


def unstored(job: str, error: str) -> DeadlineExceeded:
    """Not `LocalStateLost`, on which a program may discard steps."""
    remedy = f"{error}. Fix that" if error else "check `evershardctl health`"
    return DeadlineExceeded(
        f"a server has the local state of job {job!r} in memory, but has not stored it yet: {remedy}, and try again"
    )
