"""The list of the checks that follow each start of a run. `evershard.torch` gives it to `Run`."""

from __future__ import annotations

from evershard._diagnostics import digests, mistakes
from evershard._diagnostics.habits import Habits
from evershard._diagnostics.repeated_ids import RepeatedIds
from evershard._diagnostics.stalls import Stalls
from evershard._local_state.copies import Copies
from evershard._run.loop.observer import Observer
from evershard._run.start.watching import LoadedRun
from evershard._sandbox import plan as plans


def observers_of(run: LoadedRun) -> list[Observer]:
    """The run calls them in this order."""
    parts = run.parts
    member = parts.member
    reports = parts.watchdog.reports
    # These checks also serve loops without a run, so they follow the worker's ticks.
    mistakes.watch(member.join(), run.objects, is_run=True)
    observers = [
        Stalls(member.name, run.progress, parts.module, parts.optimizer, run.others, reports),
        Habits(run.progress, parts.differences),
        RepeatedIds(member, run.progress, Copies("", parts.given.directory).directory, reports, parts.differences),
    ]
    if (plan := plans.read()) is not None:
        observers.append(digests.Recorder(plan, run))
    return observers
