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


class Reader:
    """The state of one iteration over a pipeline."""

    def __init__(self, members: list[Any], staleness: int):
        self.members, self.staleness = set(members), staleness
        self.clusters = {table.cluster for member in members for table, _ in member._weights()}
        self.current = Batch(None, [])
        #: The next batch, until its pulls are started.
        self.upcoming: Batch | None = None

    def claim(self, module: Any, ids: np.ndarray) -> Distinct | None:
        """Notes a lookup of the current batch, and returns its rows if it was expected."""
        key = (module, ids.tobytes())
        self.current.prediction.learn(key, ids)
        found = self.current.found.pop(key, None)
        return found if found is not None and found.table is module.table else None

    def start_upcoming(self) -> None:
        """Starts the next batch's pulls, behind the pushes that it may not miss."""
        batch, self.upcoming = self.upcoming, None
        if batch is None or not batch.found:
            return
        for cluster in self.clusters:
            wanted = [found for found in batch.found.values() if found.table.cluster is cluster]
            native, pending = cluster._unsettled(), cluster._deferred.pending
            after = pending[: max(len(pending) - max(self.staleness - 1, 0), 0)]
            pulls = RowsAhead.start([(found.table._in(cluster, native), found.ids) for found in wanted], after)
            for found, pull in zip(wanted, pulls):
                found.ahead = pull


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


def settle(cluster: Any) -> int:
    """Waits for the deferred pushes that a lookup may not miss. Returns how many it may."""
    reader = reader_of(cluster)
    staleness = 0 if reader is None else reader.staleness
    # A forked child drops its parent's pushes here.
    cluster._unsettled()
    cluster._deferred.settle(staleness)
    return staleness


def read(cluster: Any, parts: Sequence[tuple[Any, np.ndarray | None, Distinct | None]]) -> list[torch.Tensor]:
    """The rows of each table's ids, or each whole tensor."""
    reader, staleness = reader_of(cluster), settle(cluster)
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
        if reader is not None:
            reader.start_upcoming()
    return [torch.from_numpy(rows[at]) for at in range(len(parts))]
