"""Connects the two checks of a restart's exactness, which only print: unkept values, and repeated ids."""

from __future__ import annotations

from collections.abc import Sequence

from evershard._diagnostics.repeated_ids import RepeatedIds
from evershard._local_state.copies import Copies
from evershard._run.loaders.kept_iterator import ItemCount
from evershard._run.loaders.loaders import Loaders
from evershard._run.loop.progress import Progress
from evershard._run.start.parts import Parts
from evershard._run.values.unkept import Subject, Unkept
from evershard._run.values.unkept_report import Report
from evershard.job import step_of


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


def repeated_ids(parts: Parts, progress: Progress) -> RepeatedIds:
    directory = Copies("", parts.given.directory).directory
    ids = RepeatedIds(parts.member, progress, directory, parts.watchdog.reports.repeated)
    step_of(parts.member.join()).on_lookup = ids.note_lookup
    progress.after_commit.append(ids.after_commit)
    progress.on_finish.append(ids.remove)
    return ids
