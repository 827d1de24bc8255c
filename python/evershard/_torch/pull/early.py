"""Gives a lookup the rows of a BSP step that has not committed yet, in a loop with overlap."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from evershard._step.queue import StepQueue
from evershard._torch.device import Distinct
from evershard.timing import WAIT_FOR_COMMIT, Span

#: A table, its ids or None for a whole tensor, and their lookup.
Part = tuple[Any, "np.ndarray | None", "Distinct | None"]
Meanwhile = Callable[[], object]


def read(cluster: Any, parts: Sequence[Part], meanwhile: Meanwhile | None = None) -> dict[int, np.ndarray]:
    """The rows of those parts that lack them, by position. If there are none, no exact step is in flight any more.

    It may call `meanwhile` while the rows are on their way.
    """
    queues = cluster._deferred.committing()
    wanted = {at: part for at, part in enumerate(parts) if part[2] is None or part[2].rows is None} if queues else {}
    if not wanted:
        return {}
    rows = _pull(cluster, queues[0], list(wanted.values()), meanwhile) if len(queues) == 1 else None
    if rows is None:
        with Span(WAIT_FOR_COMMIT):
            for queue in queues:
                cluster._deferred.await_commit(queue)
    return dict(zip(wanted, rows or ()))


def _pull(cluster: Any, queue: StepQueue, parts: list[Part], meanwhile: Meanwhile | None) -> list[np.ndarray] | None:
    step, native = queue.early_step, cluster._unsettled()
    if step is None or any(ids is None or (found is not None and found.terms) for _, ids, found in parts):
        return None
    requests: list[Any] = []
    for table, ids, found in parts:
        if found is not None and found.ahead is not None:
            requests.append(found.ahead)
            found.ahead = None
        else:
            requests.append((table._in(cluster, native), np.ascontiguousarray(ids)))
    with Span("pull") as span:
        pulled = step.pull(requests, meanwhile)
        queue.after_early_pull()
        if pulled is not None and pulled[1]:
            span.name = WAIT_FOR_COMMIT
    return None if pulled is None else [flat.reshape(-1, part[0].dim) for flat, part in zip(pulled[0], parts)]
