"""Sends the gradients of one ``Optimizer.step()`` to the servers."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from evershard._torch.pull import ahead
from evershard._torch.ranks import world_size
from evershard.cluster import Cluster
from evershard.job import Worker, push_later, step_of
from evershard.table import Table
from evershard.tensor import Tensor
from evershard.timing import Span

#: A table, its distinct ids, their gradients, and a learning rate in place of the table's. A tensor has no ids.
#: Gradients that are still being summed are a function that waits for them.
TableGradient = tuple[Table | Tensor, np.ndarray | None, np.ndarray | Callable[[], np.ndarray], float | None]


def push(cluster: Cluster, worker: Worker | None, gradients: list[TableGradient]) -> None:
    """Adds them to the worker's step. Without one, returns when a quorum has them, or a pipeline will wait for that."""
    if not gradients:
        return
    engine = ahead.engine_of(cluster)
    # An overlapped push leaves only after the step has ended.
    cluster._catalog.written.update(table.name for table, *_ in gradients)
    with Span("push"):
        if worker is not None and step_of(worker).queue.overlaps and ahead.has_non_finite(gradients):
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
