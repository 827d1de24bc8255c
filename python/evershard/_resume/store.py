"""The local state on the cluster: its bytes in a table, and the record that says which copies are valid."""

from __future__ import annotations

import dataclasses
import hashlib
import json
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from evershard.errors import Conflict, EvershardError

if TYPE_CHECKING:
    from evershard import _evershard
    from evershard.cluster import Cluster

_FORMAT = 1
_DIM = 4096
#: Each float holds three bytes as an integer, which is exact and finite.
_ROW_BYTES = 3 * _DIM
_ROWS_PER_CALL = 512
#: An id is the rank, part of the digest, and the row's position in this many bits.
_POSITION_BITS, _DIGEST_BITS = 24, 28
_NAME_BYTES_MAX = 128
_ATTEMPTS = 16


class Stored(NamedTuple):
    """One state in the table."""

    run: str
    clock: int
    size: int
    digest: str


@dataclasses.dataclass
class Record:
    """The current run has made the copies after the clock `since`. That of `since` itself is from the run `before`."""

    run: str = ""
    since: int = 0
    before: str = ""
    stored: list[Stored] = dataclasses.field(default_factory=list)
    version: int = 0
    is_shared: bool = False

    def run_of(self, clock: int) -> str | None:
        """The run whose copy of this clock is valid."""
        return self.run if clock > self.since else self.before if clock == self.since else None

    def find(self, clock: int) -> Stored | None:
        return next((one for one in self.stored if (one.run, one.clock) == (self.run_of(clock), clock)), None)


class Store:
    """The state of one rank, or with `is_shared` that of all ranks."""

    def __init__(self, cluster: Cluster, job: str, handle: _evershard.LocalStateHandle, rank: int, is_shared: bool):
        self.handle, self.rank, self.is_shared = handle, rank, is_shared
        self._job = job
        # A connection of its own does not wait for the training's pushes.
        self._cluster = cluster._another()
        self._name = f"evershard.state.{job}"
        if len(self._name.encode()) > _NAME_BYTES_MAX:
            self._name = f"evershard.state.{_digest(job.encode())}"

    def another(self) -> Store:
        """The same state through a separate connection."""
        return Store(self._cluster, self._job, self.handle, self.rank, self.is_shared)

    def close(self) -> None:
        self._cluster.close()

    def read(self, rank: int | None = None) -> tuple[int, Record]:
        """The current clock and the record; an empty one if there is none."""
        clock, found = self.handle.get(self.rank if rank is None else rank)
        if found is None:
            return clock, Record()
        fields = json.loads(found[2])
        if fields.pop("format") != _FORMAT:
            raise EvershardError("the job's local state has a newer format: upgrade the evershard package")
        stored = [Stored(*one) for one in fields.pop("stored")]
        return clock, Record(**fields, stored=stored, version=found[0], is_shared=found[1])

    def begin(self, previous: Record, run: str, clock: int, before: str) -> None:
        """Records a new run, and removes what failed uploads have left."""
        table = self._table()
        record = Record(run, clock, before, version=previous.version)
        usable = [one for one in previous.stored if one.clock < clock or (one.clock, one.run) == (clock, before)]
        record.stored = sorted(usable, key=lambda one: one.clock)[-1:]
        self._write(record)
        kept = [self._ids(self.rank, one) for one in record.stored]
        for old in set(previous.stored) - set(record.stored):
            table.remove(self._ids(self.rank, old))
        if self.rank == 0 and table.size() > sum(map(len, kept)):
            for ids, _ in table.scan():
                is_ours = self.is_shared | (ids >> np.uint64(_POSITION_BITS + _DIGEST_BITS) == 0)
                table.remove(ids[is_ours & ~np.isin(ids, kept)])

    def upload(self, run: str, clock: int, data: bytes) -> None:
        """Stores a state, and then removes those that the job has passed."""
        table, new = self._table(), Stored(run, clock, len(data), _digest(data, f"{run}/{clock}"))
        ids, view = self._ids(self.rank, new), np.frombuffer(data, np.uint8)
        for start in range(0, len(ids), _ROWS_PER_CALL):
            some = ids[start : start + _ROWS_PER_CALL]
            triples = np.zeros(len(some) * _ROW_BYTES, np.uint8)
            part = view[start * _ROW_BYTES :][: len(triples)]
            triples[: len(part)] = part
            words = np.zeros((len(triples) // 3, 4), np.uint8)
            words[:, :3] = triples.reshape(-1, 3)
            table.assign(some, words.view("<u4").astype(np.float32).reshape(-1, _DIM))
        for _ in range(_ATTEMPTS):
            now, record = self.read()
            if record.find(clock) is not None:
                return
            known = sorted([*record.stored, new], key=lambda one: one.clock)
            first = max((one.clock for one in known if one.clock <= now), default=now)
            record.stored = [one for one in known if one.clock >= first]
            try:
                self._write(record)
            except Conflict:
                continue
            for old in (one for one in known if one.clock < first):
                table.remove(self._ids(self.rank, old))
            return
        raise Conflict("other workers keep changing the record of the job's local state")

    def download(self, rank: int, stored: Stored) -> bytes | None:
        """None if its rows are missing or changed."""
        table, ids, parts = self._table(), self._ids(rank, stored), []
        for start in range(0, len(ids), _ROWS_PER_CALL):
            words = table.pull(ids[start : start + _ROWS_PER_CALL]).astype("<u4")
            parts.append(words.view(np.uint8).reshape(-1, 4)[:, :3].tobytes())
        data = b"".join(parts)[: stored.size]
        return data if _digest(data, f"{stored.run}/{stored.clock}") == stored.digest else None

    def _table(self) -> Any:
        return self._cluster.create_table(self._name, _DIM)

    def _write(self, record: Record) -> None:
        fields = {name: getattr(record, name) for name in ("run", "since", "before", "stored")}
        clocks = [one.clock for one in record.stored if record.run_of(one.clock) == one.run]
        encoded = json.dumps({"format": _FORMAT, **fields}).encode()
        self.handle.set((self.rank, self.is_shared, self._name), record.version + 1, clocks, encoded)

    @staticmethod
    def _ids(rank: int, stored: Stored) -> np.ndarray:
        first = (rank << _DIGEST_BITS | int(stored.digest[: _DIGEST_BITS // 4], 16)) << _POSITION_BITS
        return np.uint64(first) + np.arange(-(-stored.size // _ROW_BYTES), dtype=np.uint64)


def _digest(data: bytes, label: str = "") -> str:
    return hashlib.blake2b(data, digest_size=16, key=label.encode()).hexdigest()
