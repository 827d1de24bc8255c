"""Keeps the calls of this process in order with its runs that have resident rows.

The servers have only the last commit of such a run. So a read by ids on the run's connection goes to the resident rows,
any other read of their tables follows a commit, and a write also ends the run's hold. Calls on other tables, and calls
for a status, need none of that.
"""

from __future__ import annotations

import contextlib
import functools
import os
import weakref
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, NamedTuple, Protocol

from evershard._step.queue import Backlog
from evershard._step.resident import Resident
from evershard._step.threads import Thread

if TYPE_CHECKING:
    from evershard._evershard import Connection, TableHandle, TensorHandle
    from evershard._step.resident import Floats, Ids

    Pull = tuple[TableHandle, Ids] | tuple[TensorHandle, tuple[int, int], Floats | None]

#: How long a process that must end still tries to commit.
DYING_SECONDS = 10.0


class Client(Protocol):
    """What this module needs of a `Cluster`."""

    _deferred: Backlog

    @property
    def namespace(self) -> str: ...

    def _unsettled(self) -> Connection: ...


class _Entry(NamedTuple):
    cluster: weakref.ref[Client]
    cluster_id: str
    namespace: str


#: Replaced as a whole, so that any thread may read it.
_open: dict[weakref.ref[Resident], _Entry] = {}


def add(resident: Resident, cluster: Client, cluster_id: str) -> None:
    global _open
    _open = {**_open, weakref.ref(resident): _Entry(weakref.ref(cluster), cluster_id, cluster.namespace)}


def remove(resident: Resident) -> None:
    global _open
    _open = {key: entry for key, entry in _open.items() if key() not in (resident, None)}


def are_open() -> bool:
    return bool(_open)


def holding(cluster: Client, table: str) -> Resident | None:
    """The run on this connection that has the table's rows."""
    for key, entry in _open.items():
        if (resident := key()) is not None and table in resident.tables and entry.cluster() is cluster:
            return resident
    return None


def serving(cluster: Client, table: str) -> Resident | None:
    """Precedes a read by ids. Returns the run that must answer it, or None once the servers can."""
    if not _open:
        return None
    if (resident := holding(cluster, table)) is not None:
        return resident if resident.is_ahead else None
    commit(cluster, table, "a read through another connection")
    return None


def pull_many(cluster: Client, requests: Sequence[Pull]) -> list[Floats]:
    """As ``Connection.pull_many``, with the rows of resident tables from their runs."""
    native = cluster._unsettled()
    if not _open:
        return native.pull_many(requests)
    own = {
        at: resident.lookup([request])[0]
        for at, request in enumerate(requests)
        if len(request) == 2 and (resident := serving(cluster, request[0].name)) is not None
    }
    others = [request for at, request in enumerate(requests) if at not in own]
    pulled = iter(native.pull_many(others) if others else ())
    return [own[at] if at in own else next(pulled) for at in range(len(requests))]


def commit(cluster: Client, table: str | None, purpose: str) -> None:
    """Precedes a read of a table on the servers, or with None a use of the whole namespace."""
    for resident in _find(cluster, table) if _open else ():
        resident.commit(purpose)
        resident.store_leading(table, purpose)


def release(cluster: Client, table: str | None, purpose: str) -> None:
    """Precedes a write to a table, or with None to any table of the namespace."""
    for resident in _find(cluster, table) if _open else ():
        resident.commit(purpose)
        resident.store_leading(table, purpose)
        resident.release(purpose)


@contextlib.contextmanager
def redefining(cluster: Client, *tables: str) -> Iterator[None]:
    """Surrounds a change of definitions. A prefetch may take the hold in between, with the old ones."""

    def release_all() -> None:
        for table in tables if _open else ():
            for resident in _find(cluster, table):
                resident.release("a change of a table's options")

    release_all()
    yield
    release_all()


def commit_before_death() -> None:
    """For a thread that is about to end the process. The main thread may have stopped with any lock."""
    for resident in _residents():
        attempt = functools.partial(resident.commit_within, DYING_SECONDS)
        thread = Thread("evershard-last-commit", attempt, lambda: None, may_stay=lambda: True)
        thread.start()
        resident.await_attempt(thread, DYING_SECONDS)


def _residents() -> list[Resident]:
    return [resident for key in _open if (resident := key()) is not None]


def _find(cluster: Client, table: str | None) -> Iterator[Resident]:
    # That may end the step before a ``break``.
    cluster._deferred.run_due()
    for key, entry in _open.items():
        if (resident := key()) is None or not (table is None or table in resident.tables):
            continue
        is_ahead = resident.is_ahead or resident.leading is not None
        if entry.cluster() is cluster or (is_ahead and _reaches(cluster, entry)):
            yield resident


def _reaches(cluster: Client, entry: _Entry) -> bool:
    """Whether another connection has the tables of this run."""
    has_namespace = cluster.namespace in (entry.namespace, "*")
    return has_namespace and cluster._unsettled().routing()["cluster_id"] == entry.cluster_id


def _before_fork() -> None:
    """The child reads from the servers."""
    for resident in _residents():
        resident.commit_if_possible()


def _in_child() -> None:
    global _open
    _open = {}


os.register_at_fork(before=_before_fork, after_in_child=_in_child)
