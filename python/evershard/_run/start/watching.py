"""The observers that belong to the run itself, and what the optional ones in _diagnostics/ get to see."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from evershard._run.loaders.kept_iterator import ItemCount
from evershard._run.loaders.loaders import Loaders
from evershard._run.loop.loop import Loop
from evershard._run.loop.observer import Observer
from evershard._run.loop.other_optimizers import OtherOptimizers
from evershard._run.loop.progress import Progress
from evershard._run.start.parts import Parts
from evershard._run.values.unkept import Subject, Unkept
from evershard._run.values.unkept_report import Report


class LoadedRun(NamedTuple):
    """A run that has loaded its state, and is about to begin its first loop."""

    parts: Parts
    progress: Progress
    #: The objects whose states it keeps.
    objects: Sequence[object]
    others: OtherOptimizers
    unkept: Report


class ScriptChecks(Observer):
    """Raises or warns if the loops use an optimizer or scheduler whose state a restart would lose."""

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

    def finish(self) -> None:
        self._others.finish()

    def close(self) -> None:
        self._others.close()

    def _require_same_schedulers(self) -> None:
        if len(self._parts.optimizer.attached_schedulers()) != self._scheduler_count:
            raise RuntimeError(
                "a scheduler was created after the run's first loop began, so a restart would lose its state: create "
                "it before, and join phases with SequentialLR"
            )


def unkept_values(parts: Parts, run_id: int, progress: Progress, objects: Sequence[object], loaders: Loaders) -> Unkept:
    """`run_id` is the ``id()`` of the `Run`, and `objects` are those whose states it keeps."""

    def kept() -> list[object]:
        generators = progress.generators.all
        iterators = (one.iterator() for one in generators if isinstance(one, ItemCount))
        sources = [one.source for one in iterators if one is not None]
        return [*objects, parts.local, *generators, *sources, *loaders.carried(), *progress.changes.kept()]

    driver = parts.given.driver
    is_silent = parts.given.is_distributed and parts.member.rank > 0
    report = Report(None if is_silent else parts.say, parts.given.harmless, has_trainer=driver is not None)
    return Unkept(Subject(run_id, parts.module, kept, None if driver is None else driver.watched), report)
