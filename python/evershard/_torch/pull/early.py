"""Gives a lookup the rows of a BSP step that has not committed yet: after a run's ``step()``, or with overlap."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from evershard._step import residents
from evershard._step.queue import StepQueue
from evershard._torch.device import Distinct
from evershard.timing import WAIT_FOR_COMMIT, Span

if TYPE_CHECKING:
    from evershard._step.result import Wanted
    from evershard.owner import Owner
    from evershard.table import Table

#: A table, its ids or None for a whole tensor, and their lookup.
Part = tuple[Any, "np.ndarray | None", "Distinct | None"]
Meanwhile = Callable[[], object]


def has_result(table: Table) -> bool:
    """Whether `read` gives the table's rows with a step of a run that has not begun its commit."""
    # A forked child drops its parent's results here.
    table.cluster._unsettled()
    if residents.holding(table.cluster, table.name) is not None:
        return True
    return any(table.name in result.tables for result in table.cluster._deferred.results())


def read(cluster: Any, parts: Sequence[Part], meanwhile: Meanwhile | None = None) -> dict[int, np.ndarray]:
    """The rows of parts that lack them, by position. If it leaves one out, no exact step is in flight any more.

    It may call `meanwhile` while the rows are on their way.
    """
    results = cluster._deferred.results()
    queues = cluster._deferred.committing()
    if not (results or queues):
        return {}
    wanted = {at: part for at, part in enumerate(parts) if part[2] is None or part[2].rows is None}
    rows: dict[int, np.ndarray] = {}
    for result in results:
        own = {at: part for at, part in wanted.items() if part[0].name in result.tables and _is_plain(part)}
        if own:
            with Span("pull"):
                pulled = result.pull(_requests(cluster, list(own.values())))
            rows.update({at: flat.reshape(-1, own[at][0].dim) for at, flat in zip(own, pulled)})
            wanted = {at: part for at, part in wanted.items() if at not in own}
    if queues and wanted:
        rows.update(_read_committing(cluster, queues, wanted, meanwhile))
    return rows


def _is_plain(part: Part) -> bool:
    _, ids, found = part
    return ids is not None and not (found is not None and found.terms)


def _requests(cluster: Owner, parts: list[Part]) -> list[Wanted]:
    native = cluster._unsettled()
    requests: list[Wanted] = []
    for table, ids, found in parts:
        if found is not None and found.ahead is not None:
            requests.append(found.ahead)
            found.ahead = None
        else:
            requests.append((table._in(cluster, native), np.ascontiguousarray(ids)))
    return requests


def _read_committing(
    cluster: Owner, queues: list[StepQueue], wanted: dict[int, Part], meanwhile: Meanwhile | None
) -> dict[int, np.ndarray]:
    rows = _pull(cluster, queues[0], list(wanted.values()), meanwhile) if len(queues) == 1 else None
    if rows is None:
        with Span(WAIT_FOR_COMMIT):
            for queue in queues:
                cluster._deferred.await_commit(queue)
    return dict(zip(wanted, rows or ()))


def _pull(cluster: Any, queue: StepQueue, parts: list[Part], meanwhile: Meanwhile | None) -> list[np.ndarray] | None:
    step = queue.early_step
    if step is None or not all(map(_is_plain, parts)):
        return None
    requests = _requests(cluster, parts)
    with Span("pull") as span:
        pulled = step.pull(requests, meanwhile)
        queue.after_early_pull()
        if pulled is not None and pulled[1]:
            span.name = WAIT_FOR_COMMIT
    return None if pulled is None else [flat.reshape(-1, part[0].dim) for flat, part in zip(pulled[0], parts)]
