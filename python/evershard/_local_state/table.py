"""The table that holds a job's local state as bytes.

It has the uploaded states, and the frozen tensors that they refer to. A `Run` adds notes, which are JSON at fixed ids,
and attachments, which notes refer to. So all of them are saved, restored, followed and dropped together.
"""

from __future__ import annotations

import hashlib
import json
import secrets
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from evershard import _notes
from evershard._evershard import pack_state, unpack_state
from evershard._notes import Note
from evershard.errors import LocalStateLost, UnknownTable

if TYPE_CHECKING:
    from evershard.cluster import Cluster
    from evershard.table import Table

_DIM, _ROW_BYTES = _notes.DIM, _notes.ROW_BYTES
#: The bytes in a row of a slot, whose layout proto/src/state_table/packed.rs has.
_PACKED_ROW_BYTES = 31 * _DIM // 8
_ROWS_PER_CALL = 512
#: What one call moves.
PIECE_BYTES = _ROWS_PER_CALL * _ROW_BYTES
#: An id is the rank, part of the digest, and the row's position in this many bits.
_POSITION_BITS, _DIGEST_BITS = 24, 28
#: Takes the place of the rank in the ids of notes and attachments.
ATTACHED = 0xFFF
#: Stands for the rank of a `Run`'s old marks. They can be many, so their ids are a prefix and more of the digest.
MARKS = -1
_MARKS_PREFIX, _MARKS_BITS = 0xFFE0, 48
#: The ids of frozen tensors have this prefix, which is as long as that of the marks.
_FROZEN_PREFIX = 0xFFE1


class Stored(NamedTuple):
    """One state or attachment in the table."""

    run: str
    clock: int
    size: int
    #: It begins with the part of the ids. In a slot, that part is the slot's name, and a hyphen and the digest follow.
    digest: str

    @classmethod
    def of(cls, run: str, clock: int, data: bytes | memoryview) -> Stored:
        return cls(run, clock, len(data), _digest(data, f"{run}/{clock}"))

    @property
    def slot(self) -> str:
        """Empty if it has rows of its own."""
        return self.digest.rpartition("-")[0]

    @property
    def row_bytes(self) -> int:
        return _PACKED_ROW_BYTES if self.slot else _ROW_BYTES

    def matches(self, digest: str) -> bool:
        return digest == self.digest.rpartition("-")[2]


class StateTable:
    """Reading needs only a read token. Writing creates the table."""

    def __init__(self, cluster: Cluster, job: str):
        self._cluster = cluster
        self.name = _notes.table_name(job)

    def create(self) -> Any:
        return self._cluster.create_table(self.name, _DIM)

    def put(self, rank: int, run: str, clock: int, data: bytes) -> Stored:
        stored = Stored.of(run, clock, data)
        _assign(self.create(), _ids(rank, stored), data)
        return stored

    def put_all(self, rank: int, parts: Mapping[Stored, bytes], skips_present: bool) -> None:
        """Small ones share a call. With `skips_present`, it leaves out those that another rank is writing."""
        table, names = self.create(), list(parts)
        if skips_present:
            exists = table.pull(np.concatenate([_ids(rank, one)[:1] for one in names]), return_exists=True)[1]
            names = [one for one, is_present in zip(names, exists) if not is_present]
        batch: list[Stored] = []
        size = 0
        for one in names:
            batch.append(one)
            size += one.size + _ROW_BYTES
            if size >= PIECE_BYTES or one is names[-1]:
                padded = (parts[one] + bytes(-one.size % _ROW_BYTES) for one in batch[:-1])
                _assign(table, np.concatenate([_ids(rank, one) for one in batch]), b"".join([*padded, parts[one]]))
                batch, size = [], 0

    def overwrite_slot(self, rank: int, run: str, clock: int, data: np.ndarray, kept: Sequence[Stored]) -> Stored:
        """Writes a state to that one of the run's two slots which no `kept` state is in. No other run has these ids."""
        slots = (_digest(b"%d" % number, run)[: _DIGEST_BITS // 4] for number in range(2))
        slot = next(name for name in slots if all(not one.digest.startswith(name) for one in kept))
        table = self.create()
        ids = _ids(rank, Stored(run, clock, len(data), f"{slot}-"))
        digest = _hasher(f"{run}/{clock}")
        for row in range(0, len(ids), _ROWS_PER_CALL):
            piece = data[row * _PACKED_ROW_BYTES :][: _ROWS_PER_CALL * _PACKED_ROW_BYTES]
            digest.update(piece.data)
            table.assign(ids[row : row + _ROWS_PER_CALL], pack_state(piece).reshape(-1, _DIM))
        return Stored(run, clock, len(data), f"{slot}-{digest.hexdigest()}")

    def get(self, rank: int, stored: Stored) -> bytes | None:
        """None if its rows are missing or changed."""
        try:
            return b"".join(self.pieces(rank, stored))
        except LocalStateLost:
            return None

    def pieces(self, rank: int, stored: Stored) -> Iterator[bytes]:
        """As `get`. If the rows are missing or changed, it raises `LocalStateLost` after the last piece."""
        ids = _ids(rank, stored)
        digest = _hasher(f"{stored.run}/{stored.clock}")
        for row in range(0, len(ids), _ROWS_PER_CALL):
            piece = self._pull(ids[row : row + _ROWS_PER_CALL], bool(stored.slot))
            piece = piece[: stored.size - row * stored.row_bytes]
            digest.update(piece)
            yield piece
        if not stored.matches(digest.hexdigest()):
            raise LocalStateLost(f"table {self.name!r} lacks rows of the local state of clock {stored.clock}")

    def remove_replaced(self, rank: int, old: Stored, new: Stored) -> None:
        """Removes the rows of `old` that `new` has not overwritten."""
        if len(ids := np.setdiff1d(_ids(rank, old), _ids(rank, new), assume_unique=True)):
            self.remove_rows(ids)

    def remove(self, rank: int, *stored: Stored) -> None:
        self.create().remove(np.concatenate([_ids(rank, one) for one in stored]))

    def put_frozen(self, first_id: int, offset: int, piece: np.ndarray) -> None:
        """Writes the bytes of a tensor from `offset`, which is a multiple of `PIECE_BYTES`."""
        _assign(self.create(), frozen_ids(first_id + offset // _ROW_BYTES, len(piece)), piece.data)

    def get_frozen(self, first_id: int, target: np.ndarray) -> None:
        """Fills the bytes of a tensor. Missing rows read as zeros."""
        for offset in range(0, len(target), PIECE_BYTES):
            piece = target[offset : offset + PIECE_BYTES]
            data = self._pull(frozen_ids(first_id + offset // _ROW_BYTES, len(piece)))
            piece[:] = np.frombuffer(data, np.uint8, len(piece)) if data else 0

    def has_rows(self, ids: np.ndarray) -> bool:
        return bool(self.create().pull(ids, return_exists=True)[1].all())

    def remove_rows(self, ids: np.ndarray) -> None:
        self._cluster.table(self.name).remove(ids)

    def size(self) -> int:
        return int(self.create().size())

    def remove_strays(
        self,
        ranks: Sequence[int],
        states: Sequence[Stored],
        attached: Sequence[Stored] | None,
        arriving: Callable[[], Sequence[Stored]],
        frozen: Sequence[np.ndarray],
    ) -> np.ndarray:
        """Removes the rows of these ranks, except for rank 0's `states` and those that a node may be writing.

        With `attached`, notes and marks stay too. So do the rows of frozen tensors, which an older state may need.
        Returns those of their ids that are not in `frozen`.
        """
        table, parts = self.create(), [_ids(0, one) for one in states]
        parts += frozen
        unknown = [np.empty(0, np.uint64)]
        parts += [_ids(ATTACHED, one) for one in attached or ()]
        for note in () if attached is None else Note:
            text = _notes.text_of(note, self._pull)
            parts.append(_notes.ids_of(note)[: len(text) // _ROW_BYTES + bool(text)])
        kept = np.concatenate([np.empty(0, np.uint64), *parts])
        if table.size() > len(kept):
            kept = np.sort(np.concatenate([kept, *(_ids(0, one) for one in arriving())]))
            for ids, _ in table.scan():
                is_ours = np.isin(ids >> np.uint64(_POSITION_BITS + _DIGEST_BITS), ranks)
                if attached is not None:
                    is_ours &= (ids < np.uint64(_notes.FIRST_NOTE)) & (ids >> np.uint64(_MARKS_BITS) != _MARKS_PREFIX)
                is_ours &= ids != _own_note_id(0)
                is_frozen = ids >> np.uint64(_MARKS_BITS) == _FROZEN_PREFIX
                is_stray = kept[np.searchsorted(kept, ids) % len(kept)] != ids if len(kept) else True
                table.remove(ids[is_ours & is_stray & ~is_frozen])
                unknown.append(ids[is_stray & is_frozen])
        return np.concatenate(unknown)

    def read(self, note: Note) -> dict[str, Any]:
        """Empty if it is absent or partly written."""
        return _notes.read(note, self._pull)

    def write(self, note: Note, fields: dict[str, Any]) -> None:
        self._write(self.create(), note, fields)

    def overwrite(self, note: Note, fields: dict[str, object]) -> None:
        """Like `write`, but raises `UnknownTable` instead of creating the table."""
        self._write(self._cluster.table(self.name), note, fields)

    def read_own(self, rank: int) -> dict[str, Any]:
        """The note of one worker, which also a job without a `Run` can have. Empty if it is absent."""
        return dict(json.loads(self._pull(_own_note_id(rank)).rstrip(b"\0") or b"{}"))

    def write_own(self, rank: int, fields: dict[str, Any]) -> None:
        _assign(self.create(), _own_note_id(rank), json.dumps(fields).encode())

    def read_late(self, rank: int) -> dict[str, list[Any]]:
        """By tick: the blob with the values that this rank has compared only for that tick's commit."""
        return dict(json.loads(self._pull(_late_id(rank)).rstrip(b"\0") or b"{}"))

    def write_late(self, rank: int, blobs: Mapping[str, Stored]) -> None:
        _assign(self.create(), _late_id(rank), json.dumps(blobs).encode())

    def _write(self, table: Table, note: Note, fields: dict[str, object]) -> None:
        text = json.dumps(fields).encode()
        _assign(table, _notes.ids_of(note)[: len(text) // _ROW_BYTES + 1], text)

    def _pull(self, ids: np.ndarray, is_packed: bool = False) -> bytes:
        parts = []
        try:
            table = self._cluster.table(self.name)
            for start in range(0, len(ids), _ROWS_PER_CALL):
                floats = np.asarray(table.pull(ids[start : start + _ROWS_PER_CALL])).ravel()
                parts.append(unpack_state(floats) if is_packed else _notes.bytes_of(floats))
        except UnknownTable:
            return b""
        return b"".join(parts)


def new_frozen_id() -> int:
    """Where one start of the workers begins to number the rows of its frozen tensors."""
    return _FROZEN_PREFIX << _MARKS_BITS | secrets.randbits(_MARKS_BITS - 1)


def frozen_ids(first_id: int, size: int) -> np.ndarray:
    return np.uint64(first_id) + np.arange(-(-size // _ROW_BYTES), dtype=np.uint64)


def _assign(table: Table, ids: np.ndarray, data: bytes | memoryview) -> None:
    view = np.frombuffer(data, np.uint8)
    for start in range(0, len(ids), _ROWS_PER_CALL):
        some = ids[start : start + _ROWS_PER_CALL]
        triples = np.zeros(len(some) * _ROW_BYTES, np.uint8)
        part = view[start * _ROW_BYTES :][: len(triples)]
        triples[: len(part)] = part
        words = np.zeros((len(triples) // 3, 4), np.uint8)
        words[:, :3] = triples.reshape(-1, 3)
        table.assign(some, words.view("<u4").astype(np.float32).reshape(-1, _DIM))


def _ids(rank: int, stored: Stored) -> np.ndarray:
    if rank == MARKS:
        first = _MARKS_PREFIX << _MARKS_BITS | int(stored.digest[: _MARKS_BITS // 4], 16) // 2
    else:
        first = (rank << _DIGEST_BITS | int(stored.digest[: _DIGEST_BITS // 4], 16)) << _POSITION_BITS
    return np.uint64(first) + np.arange(-(-stored.size // stored.row_bytes), dtype=np.uint64)


def _late_id(rank: int) -> np.ndarray:
    """From the end of the marks' ids, which use only the first half."""
    return np.array([((_MARKS_PREFIX + 1) << _MARKS_BITS) - 1 - rank], np.uint64)


def _own_note_id(rank: int) -> np.ndarray:
    """The last id of the rank, which no state reaches."""
    return np.array([((rank + 1) << (_DIGEST_BITS + _POSITION_BITS)) - 1], np.uint64)


def _digest(data: bytes | memoryview, label: str = "") -> str:
    digest = _hasher(label)
    digest.update(data)
    return digest.hexdigest()


def _hasher(label: str) -> hashlib.blake2b:
    return hashlib.blake2b(digest_size=16, key=label.encode())
