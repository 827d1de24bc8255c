"""Gradient accumulation: the gradients of several backward passes are one push.

::

    for batches in micro_batches:
        with group.accumulate():
            for batch in batches:
                loss_of(group(batch)).backward()     # nothing is pushed
        worker.tick(...)                             # the block's end pushed the sums

Sums are by id, in float32, in the order of the backward passes: what ``Parameter.grad`` holds after the same passes in
PyTorch. Not divided by their number: divide the losses, as there.

Not here: who gives the gradients (exchange.py).
"""

from __future__ import annotations

from typing import Any, Dict, List, Optional, Tuple

import numpy as np

from evershard._torch.grad.row_sum import RowSum
from evershard._torch.pull import ahead
from evershard._torch.ranks import world_size
from evershard._torch.tables import Counts, combined, with_counts
from evershard.job import push_later, step_of
from evershard.timing import Span

__all__ = ["Accumulating", "Accumulation", "send"]

#: A table, distinct ids, their gradients, and a learning rate in place of the table's; or a tensor, None, and its gradient.
_Item = Tuple[Any, Optional[np.ndarray], np.ndarray, Optional[float]]


def send(cluster: Any, worker: Any, items: List[_Item]) -> None:
    """Pushes: as part of the worker's step when there is one, else at once, returning when a quorum has them or a pipeline will wait."""
    if not items:
        return
    engine = ahead.engine_of(cluster)
    # An overlapped push leaves only after the step has ended.
    cluster._catalog.written.update(item[0].name for item in items)
    with Span("push"):
        if worker is not None and step_of(worker).queue.overlaps and ahead.has_non_finite(items):
            worker.push_many(ahead.summed(items))
        elif worker is not None and step_of(worker).queue.overlaps:
            own = ahead.owned(items)
            push_later(worker, lambda: ahead.summed(own))
        elif worker is not None:
            worker.push_many_async(ahead.summed(items))
        # Other ranks may read as soon as this one has passed its next collective.
        elif engine is not None and world_size() <= 1:
            engine.push(cluster, items)
        else:
            cluster.push_many(ahead.summed(items))


class Accumulating:
    """A module that pushes gradients, and may keep them for a while."""

    #: The block that is open, None outside of one.
    accumulation: Optional["Accumulation"] = None

    def accumulate(self) -> "Accumulation":
        """A context manager: ``backward()`` in the block pushes nothing, the end of the block pushes the sums.

        Superseded by :class:`Optimizer`, which accumulates gradients until its ``step()``.

        The block's end raises what the push raises. When the block ends with an exception, nothing is pushed.
        Nesting raises ``RuntimeError``.
        """
        return Accumulation(self)


class Accumulation:
    """Made by ``accumulate()``. Its memory is proportional to the distinct ids, and it holds each tensor once.

    Superseded by :class:`Optimizer`, which accumulates gradients until its ``step()``.
    """

    def __init__(self, owner: Accumulating):
        self._owner = owner
        self._target: Optional[Tuple[Any, Any]] = None
        #: Each table with its `RowSum`, or tensor with its gradient, and the learning rate.
        self._sums: Dict[tuple, tuple] = {}
        self._counts: Dict[tuple, Counts] = {}
        self._members: set = set()

    def add(self, cluster: Any, worker: Any, items: List[_Item], counts: Counts = ()) -> None:
        """Takes the gradients of one backward pass; the ids of an item are distinct. `counts` need a single item."""
        if self._target is None:
            self._target = (cluster, worker)
        elif self._target[0] is not cluster or self._target[1] is not worker:
            raise ValueError("a module's worker or cluster changed inside accumulate(): set it before the block")
        for table, ids, rows, lr in items:
            key = (table.number, table.encoding, lr)
            self._counts[key] = combined(self._counts.get(key, ()), counts)
            # The rows may be autograd's own memory.
            if ids is not None:
                self._sums.setdefault(key, (table, RowSum(), lr))[1].add(ids, np.array(rows, np.float32))
            elif key in self._sums:
                self._sums[key][1][...] += rows
            else:
                self._sums[key] = (table, rows.copy(), lr)

    def __enter__(self) -> "Accumulation":
        if self._owner.accumulation is not None:
            raise RuntimeError("accumulate() does not nest: end this module's open block first")
        self._owner.accumulation = self
        return self

    def __exit__(self, kind: Any, *rest: Any) -> None:
        self._owner.accumulation = None
        if kind is None:
            self._send()
        self._sums, self._counts = {}, {}

    def check_leased_step(self) -> None:
        if self._sums:
            raise RuntimeError("end the accumulate() block before worker.tick(); micro_batches= gives a step several batches")

    def _send(self) -> None:
        sums, counts, self._sums, self._counts = self._sums, self._counts, {}, {}
        if self._target is not None:
            items = []
            for key, (table, gradient, lr) in sums.items():
                ids, rows = gradient.total() if isinstance(gradient, RowSum) else (None, gradient)
                items.append((table, with_counts(ids, counts[key]), rows, lr))
            send(*self._target, items)
            for member in self._members:
                member.after_table_push(self._target[1])
