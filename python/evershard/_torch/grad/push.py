"""Sends the gradients of one ``Optimizer.step()`` to the servers."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from evershard import _id_types
from evershard._evershard import TableHandle
from evershard._torch.device import Placed
from evershard._torch.pull import ahead
from evershard._torch.ranks import world_size
from evershard.arrays import CountedIds
from evershard.cluster import Cluster
from evershard.job import Worker, push_later, push_with, step_of
from evershard.table import Table
from evershard.tensor import Tensor
from evershard.timing import Span

#: A table, its distinct ids, their gradients, and a learning rate in place of the table's. A tensor has no ids.
#: Gradients that are still being summed are a function that waits for them.
TableGradient = tuple[Table | Tensor, np.ndarray | None, np.ndarray | Placed | Callable[[], np.ndarray], float | None]


def push(cluster: Cluster, worker: Worker | None, gradients: list[TableGradient]) -> None:
    """Adds them to the worker's step. Without one, returns when a quorum has them, or a pipeline will wait for that."""
    if not gradients:
        return
    engine = ahead.engine_of(cluster)
    # An overlapped push leaves only after the step has ended.
    cluster._catalog.written.update(table.name for table, *_ in gradients)
    with Span("push"):
        if worker is not None and (placed := _placed(cluster, gradients)):
            push_with(worker, ahead.summed([one for one in gradients if not isinstance(one[2], Placed)]), placed)
        elif worker is not None and step_of(worker).queue.overlaps and ahead.has_non_finite(gradients):
            worker.push_many(ahead.summed(gradients))
        elif worker is not None and step_of(worker).queue.overlaps:
            own = ahead.owned(gradients)
            push_later(worker, lambda: ahead.summed(own))
        elif worker is not None:
            worker.push_many_async(ahead.summed(gradients))
        # Other ranks may read as soon as this one has passed its next collective.
        elif engine is not None and world_size() <= 1:
            engine.push(cluster, gradients)
        else:
            cluster.push_many(ahead.summed(gradients))


def _placed(cluster: Cluster, gradients: list[TableGradient]) -> list[tuple[TableHandle, np.ndarray, Placed]]:
    """Those that are on an accelerator, as resident rows take them."""
    items = []
    for table, ids, rows, _ in gradients:
        if isinstance(rows, Placed) and isinstance(table, Table):
            native = cluster._unsettled()
            handle = table._in(cluster, native)
            _id_types.of(cluster).note_write(native, handle, rows.ids, rows.ids)
            times = ids.times if isinstance(ids, CountedIds) else None
            items.append((handle if times is None else handle.with_counts(times), rows.ids, rows))
    return items
