"""The names that a run's tables had before a fork, from which their seeds and parts of its local state still derive.

Two fields of the run's description record them. A fork appends its source to ``former_names``. ``start_from`` lists in
``seed_names`` the tables that generate the rows of another one, by their names without the run's.
"""

from __future__ import annotations

import itertools

from evershard._local_state.table import Note, StateTable
from evershard.catalog import Origin
from evershard.cluster import Cluster


class Lineage:
    """That of one run."""

    def __init__(self, cluster: Cluster, run: str):
        described = StateTable(cluster, run).read(Note.DESCRIPTION)
        self._run = run
        self._former_names: list[str] = described.get("former_names", [])
        self._seed_names: dict[str, str] = described.get("seed_names", {})
        self.tables: list[str] = described.get("tables", [])

    def origin_of(self, table: str) -> Origin:
        suffix = suffix_of(table, self._run)
        if suffix is None:
            return Origin()
        copied = [self._seed_names[suffix]] if suffix in self._seed_names else []
        return Origin([*copied, *(run + suffix for run in self._former_names)], bool(self._former_names))

    def seed_name(self, table: str) -> str:
        """The name from which a new table of the run gets its seed."""
        return next(iter(self.origin_of(table).names), table)

    def present_name(self, table: str) -> str:
        """Of a table that the run's stored state names."""
        suffixes = (suffix_of(table, run) for run in reversed(self._former_names))
        names = (table, *(self._run + suffix for suffix in suffixes if suffix is not None))
        return next((name for name in names if name in self.tables), table)


def suffix_of(table: str, run: str) -> str | None:
    """None unless the table's name begins with the run's."""
    return table.removeprefix(run) if f"{table}.".startswith(f"{run}.") else None


def origin_of(cluster: Cluster, table: str) -> Origin:
    """For a table that a script opens, perhaps before its run."""
    existing = set(cluster.tables())
    for run in reversed(list(itertools.accumulate(table.split("."), "{}.{}".format))):
        if StateTable(cluster, run).name in existing and (origin := Lineage(cluster, run).origin_of(table)).names:
            return origin
    return Origin()
