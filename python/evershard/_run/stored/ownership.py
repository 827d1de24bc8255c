"""Which tables go back with a run, in a rewind and after the loss of its local state.

A table is the run's if its name has the run's prefix, or once the run has written to it. The run's description lists
the others as ``read_only``, and ``evershardctl run rewind`` reads the same list. Release 0.7.0 stored no such list, so
the tables that a run had then stay its own.
"""

from __future__ import annotations

from collections.abc import Iterable

from evershard import _evershard
from evershard._local_state.table import Note, StateTable
from evershard._run.stored import description
from evershard.cluster import Cluster
from evershard.errors import InvalidArgument


def read_only(run: str, tables: Iterable[str], known: Iterable[str], known_read_only: Iterable[str]) -> list[str]:
    """The list for a start that has these tables. The last two arguments are from the stored description."""
    own = {*known} - {*known_read_only}
    return sorted(one for one in tables if one not in own and not f"{one}.".startswith(f"{run}."))


class Writes:
    """Takes a table off the list when this rank has written to it. The writes before it was created do not count."""

    def __init__(self, cluster: Cluster, run: str, tables: Iterable[str]):
        self._state = StateTable(cluster, run)
        self._written = cluster._catalog.written
        self._watched = {*read_only(run, tables, (), ())}
        self._written -= self._watched

    def record(self) -> None:
        """Ranks may overwrite each other's note, so a table is watched until a later call finds it off the list."""
        if not (written := self._watched & self._written):
            return
        described = self._state.read(Note.DESCRIPTION)
        listed = {*described.get("read_only", ())}
        if written & listed:
            self._state.write(Note.DESCRIPTION, {**described, "read_only": sorted(listed - written)})
        elif written <= {*described.get("tables", ())}:
            self._watched -= written


def own_tables(cluster: Cluster, run: str, tables: Iterable[str]) -> list[str]:
    """Those of `tables` that go back with the run.

    Raises:
        InvalidArgument: another job may train one of them.
    """
    own = sorted({*tables} - {*StateTable(cluster, run).read(Note.DESCRIPTION).get("read_only", ())})
    if shared := find_shared(cluster, run, own, skips_finished=False):
        table, other = shared
        raise InvalidArgument(
            f"job {other!r} may also train its table {table!r}. Remove that job, or restore both with cluster.restore()"
        )
    return own


def find_shared(cluster: Cluster, run: str, tables: list[str], skips_finished: bool) -> tuple[str, str] | None:
    """One of the tables, and another job that may train it."""
    jobs = []
    for job in cluster.jobs():
        if not (skips_finished and all(worker["state"] == "done" for worker in job["workers"])):
            has_committed = any(worker["clock"] for worker in job["workers"])
            jobs.append((job["name"], _trained_by(cluster, job["name"], has_committed)))
    return _evershard._shared_table(run, tables, jobs)


def _trained_by(cluster: Cluster, job: str, has_committed: bool) -> list[str] | None:
    """None unless the job is a run. Before its first commit, it may train any of its tables."""
    described = description.stored(cluster, job)
    if "tables" not in described:
        return None
    return sorted({*described["tables"]} - {*(described.get("read_only", ()) if has_committed else ())})
