"""``epochs(data=)``: recognizes other data although a restart skips the epochs that would show it.

Each start samples the data at the same point of the script, so it does not matter what the epochs do to it.
"""

from __future__ import annotations

from typing import Any

from evershard._run.loaders.evidence import has_grown, sizes_of
from evershard._run.loaders.leased import origin_of
from evershard._run.loaders.loaders import Loaders
from evershard._run.loop.loop import Loop
from evershard._run.loop.observer import Observer
from evershard._run.loop.progress import Progress
from evershard._run.stored.position import INSIDE


class EpochData(Observer):
    """Keeps samples for the script's first loop and its latest. A restart repeats the draws before only these two."""

    def __init__(self, progress: Progress, loaders: Loaders):
        self._progress, self._loaders = progress, loaders
        self._previous: Any = None
        self._is_compared = False

    def check(self, data: Any, outer: int, has_epochs_left: bool) -> None:
        """Precedes the loop over epochs of this number."""
        target = self._progress.target
        origin = origin_of(data)
        self._loaders.leased.expect(origin)
        has_leased = target is not None and self._loaders.leased.compare_epochs(outer, has_epochs_left)
        if data is not self._previous:
            is_repeated = target is None or not 0 < outer < target[0]
            is_readable = data is not None and origin is None
            self._previous = data
            self._is_compared = is_repeated and is_readable and self._compare(data, outer, has_epochs_left)
        # A trainer compares its data itself.
        if target is not None and not (self._is_compared or has_leased or self._progress.is_driven):
            self._loaders.differences.note_unchecked("train it with run.epochs(data=loader)")

    def begin_loop(self, loop: Loop) -> None:
        if (origin := origin_of(loop.data)) is not None:
            is_resumed = self._progress.target == loop.place and self._progress.at.moment == INSIDE
            self._loaders.leased.begin(origin, loop.place, is_resumed)

    def _compare(self, data: Any, outer: int, may_grow: bool) -> bool:
        """Returns whether there was a sample. A new one lasts only if the run trains on."""
        samples = self._progress.at.samples
        stored = samples.get(outer)
        self._loaders.epochs.set(data, 0, {})
        # More data is shuffled in another way, so its first batch says nothing.
        is_grown = may_grow and has_grown(data, stored, self._loaders.ranks)
        if stored is not None and is_grown:
            self._loaders.differences.note_new_data(sizes_of(data, stored, may_grow=False))
        if stored is None or is_grown or self._loaders.compare_finished(data, stored, may_grow=False):
            if outer:
                for old in samples.keys() - {0}:
                    del samples[old]
            samples[outer] = self._loaders.sample(data)
        return stored is not None
