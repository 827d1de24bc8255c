"""The path of every lookup to its rows. While a pipeline runs, it serves them from pulls that began a step earlier."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch

from evershard._evershard import RowsAhead
from evershard._torch.pooling import Distinct, find_distinct
from evershard._torch.prediction import Prediction, Step
from evershard.timing import Span

#: A smaller push takes no longer than its first stage would.
STAGED_BYTES_MIN = 256 << 10


class _State(threading.local):
    def __init__(self) -> None:
        #: Of the pipelines that this thread is iterating over, outermost first.
        self.readers: list[Reader] = []


state = _State()


class Batch:
    """The expected lookups of one batch."""

    def __init__(self, inputs: Any, plan: list[Step]):
        self.prediction = Prediction(inputs, plan)
        expected = self.prediction.ids
        self.found = dict(zip(expected, find_distinct([(key[0], ids) for key, ids in expected.items()])))
        self.is_started = False

    def of(self, cluster: Any) -> list[Distinct]:
        return [found for found in self.found.values() if found.table.cluster is cluster]


class Reader:
    """The state of one iteration over a pipeline."""

    def __init__(self, members: list[Any], staleness: int):
        self.members, self.staleness = set(members), staleness
        self.clusters = {table.cluster for member in members for table, _ in member._weights()}
        self.current = Batch(None, [])
        #: The next batch, if it was read ahead.
        self.upcoming: Batch | None = None

    def claim(self, module: Any, ids: np.ndarray) -> Distinct | None:
        """Notes a lookup of the current batch, and returns its rows if it was expected."""
        key = (module, ids.tobytes())
        self.current.prediction.learn(key, ids)
        found = self.current.found.pop(key, None)
        return found if found is not None and found.table is module.table else None

    def start_upcoming(self) -> None:
        """Starts the next batch's pulls, behind the pushes that it may not miss."""
        batch = self.upcoming
        if batch is None or batch.is_started or not batch.found:
            return
        batch.is_started = True
        for cluster in self.clusters:
            wanted = batch.of(cluster)
            native, pending = cluster._unsettled(), cluster._deferred.pending
            after = pending[: max(len(pending) - max(self.staleness - 1, 0), 0)]
            pulls = RowsAhead.start([(found.table._in(cluster, native), found.ids) for found in wanted], after)
            for found, pull in zip(wanted, pulls):
                found.ahead = pull

    def push(self, cluster: Any, items: list[tuple]) -> None:
        """Starts a push. The rows that the next batch reads go first, so that its lookups wait only for those."""
        wanted = []
        if self.upcoming and not self.staleness and sum(item[2].nbytes for item in items) >= STAGED_BYTES_MIN:
            wanted = self.upcoming.of(cluster)
        native, deferred = cluster._unsettled(), cluster._deferred
        deferred.settle(self.staleness)
        urgent = [(found.table.number, found.ids) for found in wanted]
        push = native.push_begin(cluster._groups(native, items, None), urgent)
        deferred.add(push, is_staged=bool(wanted))
        for found in wanted:
            found.urgent_in = push


def reader_of(cluster: Any) -> Reader | None:
    """That of this thread's innermost pipeline on the cluster."""
    return next((reader for reader in reversed(state.readers) if cluster in reader.clusters), None)


def distinct(lookups: Sequence[tuple[Any, np.ndarray]]) -> list[Distinct]:
    """The distinct ids of each module's lookup."""
    if not state.readers:
        return find_distinct(lookups)
    claimed = [_claim(*lookup) for lookup in lookups]
    rest = iter(find_distinct([lookup for lookup, found in zip(lookups, claimed) if found is None]))
    return [found or next(rest) for found in claimed]


def _claim(module: Any, ids: np.ndarray) -> Distinct | None:
    reader = reader_of(module.table.cluster)
    return reader.claim(module, ids) if reader is not None and module in reader.members else None


def settle(cluster: Any, lookups: Sequence[Distinct | None]) -> int:
    """Waits for the deferred pushes that the lookups may not miss. Returns how many they may."""
    reader = reader_of(cluster)
    staleness = 0 if reader is None else reader.staleness
    # A forked child drops its parent's pushes here.
    cluster._unsettled()
    push = cluster._deferred.staged
    if push is not None and all(found is not None and found.urgent_in is push for found in lookups):
        with Span("wait_for_push"):
            if push._wait_for_urgent_rows():
                return staleness
    cluster._deferred.settle(staleness)
    return staleness


def read(cluster: Any, parts: Sequence[tuple[Any, np.ndarray | None, Distinct | None]]) -> list[torch.Tensor]:
    """The rows of each table's ids, or each whole tensor."""
    staleness = settle(cluster, [found for _, _, found in parts])
    early = {}
    for at, (_, _, found) in enumerate(parts):
        if found is not None and found.ahead is not None:
            early[at], found.ahead = found.ahead, None
    late = [at for at in range(len(parts)) if at not in early]
    rows: dict[int, np.ndarray] = {}
    with Span("pull"):
        if early:
            taken = RowsAhead.take(list(early.values()), not staleness)
            rows.update((at, flat.reshape(-1, parts[at][0].dim)) for at, flat in zip(early, taken))
        if late:
            rows.update(zip(late, cluster.pull_many([parts[at][:2] for at in late])))
    return [torch.from_numpy(rows[at]) for at in range(len(parts))]


def start_upcoming() -> None:
    """Called when the pulled rows have been used, so that the background work does not compete with lookups."""
    for reader in state.readers:
        reader.start_upcoming()
