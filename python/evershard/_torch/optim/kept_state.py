"""Warns when a new `Optimizer` continues with the state that an earlier one left in the tables.

A new optimizer of PyTorch starts without state. That of a table is on the servers, and a resumed run needs it, so it
stays. Only a second Optimizer of the same model object shows that a fresh start may have been meant.
"""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from typing import Any, NamedTuple

from evershard._torch.tables import rules
from evershard.errors import OptimizerWarning

#: Counts this process's restores. A new Optimizer after one resumes from the checkpoint.
_restores = 0


class Trainer(NamedTuple):
    """What last pushed a handle's gradient."""

    optimizer: weakref.ref
    #: The job's name and the worker's epoch.
    worker: tuple | None
    #: The table's number and `_restores`.
    contents: tuple[int, int]


def record_restore() -> None:
    """Notes that a checkpoint has replaced the tables' state."""
    global _restores
    _restores += 1


def record_step(optimizer: Any, weights: Sequence[Any], worker: Any) -> None:
    """Notes that the optimizer has pushed gradients of these weights."""
    own, identity, kept = weakref.ref(optimizer), worker and (worker.job.name, worker.epoch), []
    for weight in weights:
        table, last = weight.table, weight.handle.trainer
        contents = (table.number, _restores)
        weight.handle.trainer = Trainer(own, identity, contents)
        is_new = last is not None and last.optimizer() is not optimizer and last.contents == contents
        if is_new and rules.has_state(table) and not _resumes(worker, last.worker):
            kept.append(table)
    if kept:
        kept[0].cluster._catalog.warn_once(
            f"the tables {[table.name for table in kept]} keep their optimizer state, unlike the parameters of a new "
            "PyTorch optimizer. To start without it, convert evershard.torch.materialize(model) with "
            "if_exists='replace'. To keep it, reuse the earlier Optimizer or load its state_dict()",
            OptimizerWarning,
        )


def _resumes(worker: Any, earlier: tuple | None) -> bool:
    """Whether the worker has joined a job that was running."""
    if worker is None or (worker.job.name, worker.epoch) == earlier:
        return False
    return bool(worker.clock or (earlier and earlier[0] == worker.job.name))
