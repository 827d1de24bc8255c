"""What the parents ask and tell the servers: whether an attempt has committed or was rewound, and why it has ended."""

from __future__ import annotations

import contextlib
from typing import Any

from evershard._launch.forking.orders import FRUITLESS_MAX
from evershard._run.stored.attempt import Place
from evershard._run.stored.saved import workers_of
from evershard.cluster import Cluster
from evershard.errors import EvershardError


class Progress:
    """Servers that do not answer count as no progress, and stop nothing else."""

    def __init__(self, cluster: Cluster, name: str, fruitless: int):
        self._cluster = cluster._another()
        self._name = name
        self._clocks = {one["rank"]: one["clock"] for one in self._read_workers(name)}
        #: The attempts in a row without a commit.
        self.fruitless = fruitless

    def may_restart(self) -> bool:
        """Counts a failed attempt. Each unfinished worker must have committed, because independent ones may differ."""
        workers = self._read_workers(self._name)
        moved = {one["rank"] for one in workers if one["clock"] != self._clocks.get(one["rank"], 0)}
        has_committed = moved and all(one["rank"] in moved or one["state"] == "done" for one in workers)
        self._clocks.update((one["rank"], one["clock"]) for one in workers)
        self.fruitless = 0 if has_committed else self.fruitless + 1
        return self.fruitless < FRUITLESS_MAX

    def read_place(self, place: Place) -> Place:
        """The same place with its current epoch."""
        own = self._read_workers(place.job)[place.rank :][:1]
        return place._replace(epoch=own[0]["epoch"]) if own else place

    def find_rewind(self, place: Place) -> Place | None:
        return place.after_rewind(self._read_workers(place.job))

    def report_end(self, job: str, rank: int, epoch: int, cause: str) -> None:
        """For ``run show``, in the name of a worker that could not report its own end."""
        with contextlib.suppress(EvershardError):
            self._cluster._connection().report_end(job, rank, epoch, cause)

    def _read_workers(self, name: str) -> list[dict[str, Any]]:
        try:
            return workers_of(self._cluster, name)
        except EvershardError:
            return []
