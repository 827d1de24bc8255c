"""Notices a rank that has frozen in a meeting before it had a link, because it was there before rank 0 or alone.

Such a rank has left a record in the store, which it no longer renews. A rank without a record is never lost, so the
ranks may arrive far apart. Rank 0 reads the records of all ranks, and each other rank reads those of rank 0 and of
its own host.
"""

from __future__ import annotations

import json
import os
import socket

import torch.distributed as dist

from evershard._run.ranks import processes
from evershard._run.ranks.links import Loss
from evershard._run.ranks.start_watch import StartWatch
from evershard.launch import from_environment

_READ_SECONDS = 0.5
_NO_RECORD = json.dumps(None)


class RollCall:
    """This rank's record, and what it has seen of the others'."""

    def __init__(self, store: dist.Store, watch: StartWatch):
        self._store = store
        self._watch = watch
        self._links = watch.links
        self._own: list[object] | None = [socket.gethostname(), processes.identify(os.getpid())]
        self._renewals = 0
        self._read_at = self._links.clock
        #: By rank: its last record, and since when that has not changed.
        self._seen: dict[int, tuple[bytes, float]] = {}

    def renew(self) -> None:
        """Also reports the ranks whose records have not changed for the lease."""
        links = self._links
        if self._own is not None:
            self._renewals += 1
            self._store.set(_key(links.rank), json.dumps([*self._own, self._renewals]))
        if links.clock - self._read_at < _READ_SECONDS:
            return
        for rank in {0, *_local_ranks(links.rank)} if links.rank else range(links.size):
            if rank != links.rank and rank not in links.by_rank:
                self._read(rank)
        self._read_at = links.clock

    def withdraw(self) -> None:
        """From now on the links show whether this rank is alive."""
        self._own = None
        self._store.set(_key(self._links.rank), _NO_RECORD)

    def _read(self, rank: int) -> None:
        links = self._links
        # `get` would wait for a missing key.
        record = self._store.compare_set(_key(rank), "", _NO_RECORD)
        if rank not in self._seen or self._seen[rank][0] != record:
            self._seen[rank] = (record, links.clock)
        if links.clock - self._seen[rank][1] <= links.seconds or (fields := json.loads(record)) is None:
            return
        host, process, _ = fields
        # Two ranks that both wait for rank 0 do not depend on each other yet.
        if not (rank and links.rank) or processes.is_frozen(tuple(process)):
            reason = f"rank {rank} on host {host} has been silent for {links.seconds:g} s"
            self._watch.report_absence(Loss(reason, tuple(process)))


def _key(rank: int) -> str:
    return f"waiting/{rank}"


def _local_ranks(rank: int) -> range:
    first = rank - from_environment().local_rank
    return range(first, first + int(os.environ.get("LOCAL_WORLD_SIZE", 0)))
