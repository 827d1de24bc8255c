"""The training context of an embedding module or `DenseParameters`: its own, or that of its groups."""

from __future__ import annotations

import weakref
from typing import Any

from evershard._torch.grad.accumulate import Accumulating, Accumulation
from evershard.job import step_of

#: Attributes that belong to one process and are not copied or pickled.
NO_CONTEXT = {"worker": None, "accumulation": None, "_optimizer": None, "_groups": (), "_origins": (), "_start": None}


class Member(Accumulating):
    """Has weights on the cluster, and may belong to any number of `EmbeddingGroup` objects."""

    worker: Any = None
    _optimizer: Any = None
    _groups: Any = ()
    #: Set by `include_tables`.
    _checkpoints: Any = None
    #: Whether the handles are among the module's parameters.
    _is_listed = False
    #: Converted without an update rule, as an evaluator is.
    _is_reader = False
    #: Random numbers that mark the states that this object has saved; the last one is current.
    _origins: tuple = ()
    #: For restarts.py: the check of the first step, what is known of the rows, and whether `convert` keeps
    #: trained rows without a warning.
    _start: Any = None
    _begins_with: str | None = None
    _may_resume = False

    def _join(self, group: Any) -> None:
        if group not in self._groups:
            self._groups = weakref.WeakSet([*self._groups, group])

    def _current_worker(self) -> Any:
        if self.worker is not None or not self._groups:
            return self.worker
        workers = [g.worker for g in self._groups if g.worker is not None and not step_of(g.worker).has_left]
        if len({(worker.job.name, worker.rank) for worker in workers}) > 1:
            raise ValueError("this module is in groups with different workers: call it through one group")
        return max(workers, key=lambda worker: worker.epoch, default=None)

    def _current_accumulation(self, group: Any) -> Accumulation | None:
        owners = (self, *self._groups) if group is None else (group, self, *self._groups)
        return next((owner.accumulation for owner in owners if owner.accumulation is not None), None)

    def _before_whole_read(self) -> None:
        if self._optimizer is not None:
            self._optimizer._warn_of_early_read()

    def _after_push(self, worker: Any) -> None:
        """Called when the member's gradients have been sent."""
        if self._start is not None:
            self._start.after_push(self, worker)
