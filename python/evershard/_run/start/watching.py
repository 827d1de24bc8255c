"""The observers that belong to the run itself, and what the optional ones in _diagnostics/ get to see."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from evershard._run.loop.loop import Loop
from evershard._run.loop.observer import Observer
from evershard._run.loop.other_optimizers import OtherOptimizers
from evershard._run.loop.progress import Progress
from evershard._run.start.parts import Parts


class LoadedRun(NamedTuple):
    """A run that has loaded its state, and is about to begin its first loop."""

    parts: Parts
    progress: Progress
    #: The objects whose states it keeps.
    objects: Sequence[object]
    others: OtherOptimizers
    #: The names of the values that a restart would lose. The list grows.
    lost: Sequence[str]


class ScriptChecks(Observer):
    """Refuses another optimizer in place of the run's, and a scheduler that a restart would lose."""

    def __init__(self, parts: Parts, others: OtherOptimizers):
        self._parts = parts
        self._others = others
        self._scheduler_count = len(parts.optimizer.attached_schedulers())

    def after_batches(self, loop: Loop, count: int) -> None:
        self._others.after_batch(has_stepped=self._parts.steps.count() > 0)
        self._require_same_schedulers()

    def between_loops(self) -> None:
        self._others.between_batches()
        self._require_same_schedulers()

    def after_commit(self) -> None:
        self._others.after_commit()

    def close(self) -> None:
        self._others.close()

    def _require_same_schedulers(self) -> None:
        if len(self._parts.optimizer.attached_schedulers()) != self._scheduler_count:
            raise RuntimeError(
                "a scheduler was created after the run's first loop began, so a restart would lose its state: create "
                "it before, and join phases with SequentialLR"
            )
