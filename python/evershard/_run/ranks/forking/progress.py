"""What the parents ask and tell the servers: whether an attempt has committed, and why it has ended."""

from __future__ import annotations

import contextlib
from typing import Any

from evershard._run.ranks.forking.orders import FRUITLESS_MAX
from evershard._run.stored.saved import workers_of
from evershard.cluster import Cluster
from evershard.errors import EvershardError


class Progress:
    """Servers that do not answer count as no progress, and stop nothing else."""

    def __init__(self, cluster: Cluster, name: str):
        self._cluster = cluster._another()
        self._name = name
        self._clocks = {one["rank"]: one["clock"] for one in self._read_workers()}
        self._fruitless = 0

    def may_restart(self) -> bool:
        """Counts a failed attempt. Each unfinished worker must have committed, because independent ones may differ."""
        workers = self._read_workers()
        moved = {one["rank"] for one in workers if one["clock"] != self._clocks.get(one["rank"], 0)}
        has_committed = moved and all(one["rank"] in moved or one["state"] == "done" for one in workers)
        self._clocks.update((one["rank"], one["clock"]) for one in workers)
        self._fruitless = 0 if has_committed else self._fruitless + 1
        return self._fruitless < FRUITLESS_MAX

    def report_end(self, job: str, rank: int, epoch: int, cause: str) -> None:
        """For ``run show``, in the name of a worker that could not report its own end."""
        with contextlib.suppress(EvershardError):
            self._cluster._connection().report_end(job, rank, epoch, cause)

    def _read_workers(self) -> list[dict[str, Any]]:
        try:
            return workers_of(self._cluster, self._name)
        except EvershardError:
            return []
