"""Lets the threads that finish a copy exchange notes and bytes, through the key-value store of ``torch.distributed``.

They cannot use the process group, because the ranks would not order their collectives and those of training alike.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Collection, Sequence

import numpy as np
import torch.distributed as dist

from evershard._local_state.store import Store
from evershard._local_state.team import Team
from evershard._torch.compat import private
from evershard.errors import AlreadyClosed, Unavailable

#: A TCP store takes values of up to 8 MiB.
PIECE_BYTES = 4 << 20
#: A round's counter has the ranks that have posted, and in units of this number those with a note.
_NOTES = 1 << 32
_POLL_SECONDS_MIN, _POLL_SECONDS_MAX = 1e-4, 0.02
#: A rank that has waited for this long asks the servers whether its job still runs.
_JOB_SECONDS = 1.0


def connect(prefix: str) -> dist.Store:
    """A connection for background threads, to the keys with this prefix."""
    store = private.default_store()
    # Older versions of PyTorch, and stores that are written in Python, have no clone.
    with contextlib.suppress(AttributeError, RuntimeError):
        store = store.clone()
    return dist.PrefixStore(f"evershard/{prefix}", store)


class Board:
    """Each commit may have a *round*. An exchange of the training threads must lie between two rounds.

    Args:
        run: the id of this start.
        require_running: raises once this process has stopped its worker.
    """

    def __init__(self, team: Team, store: Store, run: str, require_running: Callable[[], None]):
        self._team = team
        self._job = store
        self._run = run
        self._require_running = require_running
        #: MPI has no store.
        self.is_available = team.size == 1 or dist.get_backend(team.group) != "mpi"
        self._connection: dist.Store | None = None
        self._round = ""
        #: The keys of the last round that this rank deletes.
        self._own_keys: list[str] = []

    def connect(self) -> None:
        """The training thread calls this before a round. Its own waits would block a connection that it shares."""
        if self._connection is None and self._team.size > 1:
            self._connection = connect(f"board/{self._run}")

    def close(self) -> None:
        self._connection = None

    def exchange(self, clock: int, note: bytes, posters: Sequence[int], is_reader: bool) -> dict[int, bytes]:
        """Begins a round. A reader waits for all `posters`, and gets those of their notes that are not empty."""
        rank = self._team.rank
        if self._team.size == 1:
            return {rank: note} if note else {}
        store = self._store
        self._delete(*self._own_keys)
        self._round = key = str(clock)
        self._own_keys = [] if rank else [key]
        if note:
            self._own_keys.append(f"{key}/{rank}")
            store.set(f"{key}/{rank}", note)  # type: ignore[arg-type]
        if rank in posters:
            store.add(key, 1 + _NOTES * bool(note))
        if not is_reader or self._await_count(key, len(posters)) < _NOTES:
            return {}
        return {one: store.get(f"{key}/{one}") for one in posters if store.check([f"{key}/{one}"])}

    def transfer(self, name: str, data: np.ndarray, sender: int, receivers: Collection[int]) -> None:
        """Fills the receivers' `data` with the sender's. They all call this. The store holds one piece at a time."""
        store = self._store
        for start in range(0, len(data), PIECE_BYTES):
            key = f"{self._round}/{name}/{start}"
            piece = data[start : start + PIECE_BYTES]
            if self._team.rank == sender:
                store.set(f"{key}/bytes", piece.tobytes())  # type: ignore[arg-type]
                store.add(key, 1)
                self._await_count(key, 1 + len(receivers))
                self._delete(f"{key}/bytes", key)
            else:
                self._await_count(key, 1)
                piece[:] = np.frombuffer(store.get(f"{key}/bytes"), np.uint8)
                store.add(key, 1)

    @property
    def _store(self) -> dist.Store:
        if (store := self._connection) is None:
            raise AlreadyClosed("the worker has stopped before its last step was committed: start it again")
        return store

    def _await_count(self, key: str, count: int) -> int:
        """Returns the counter. A wait inside the store could not be cancelled."""
        store = self._store
        began = asked = time.monotonic()
        while (total := store.add(key, 0)) % _NOTES < count:
            self._require_running()
            now = time.monotonic()
            if now - began > dist.default_pg_timeout.total_seconds():
                raise TimeoutError(
                    f"other ranks of job {self._job.job!r} have not finished the check of their frozen layers: see "
                    "their errors, and restart all ranks"
                )
            if now - asked > _JOB_SECONDS:
                # This raises if the worker is fenced, or its job aborted.
                with contextlib.suppress(Unavailable):
                    self._job.handle.get(self._job.rank)
                asked = time.monotonic()
            time.sleep(min(max((now - began) / 4, _POLL_SECONDS_MIN), _POLL_SECONDS_MAX))
        return total

    def _delete(self, *keys: str) -> None:
        # Some stores cannot delete.
        with contextlib.suppress(RuntimeError):
            for key in keys:
                self._store.delete_key(key)
