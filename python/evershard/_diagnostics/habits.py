"""Warns of ways to loop over data that a restart cannot continue.

* A prefetcher around `Run.batches` makes the run count a batch before it is trained.
* A counter of the script's own, as in ``islice``, starts from 0 in a loop that a restart continues.
* Data that outlives an epoch starts again.
* Some data has another order in each pass, whatever its seeds.

Each warning waits for evidence, because a correct script can look similar.
"""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader, IterableDataset

from evershard._run.loaders.carried import remember
from evershard._run.loaders.loaders import OUTLIVING_ADVICE
from evershard._run.loop.loop import Loop
from evershard._run.loop.progress import Progress
from evershard._torch.compat.unordered import disorder_of
from evershard.errors import DataWarning, LoopWarning

_ARRAYS = (Sequence, np.ndarray, torch.Tensor)
#: What the second epoch has shown of a loop's data: its first batch is the same, another, or another in one object.
_REPEATS, _VARIES, _IN_PLACE = "repeats", "varies", "in place"
#: A prefetcher first reads without a backward pass, and from then on has one after each read.
_FILLING, _STEADY = "filling", "steady"
#: A loop's first batch is kept for a comparison until this many have been read.
_AHEAD_MAX = 64


class Habits:
    """Follows the loops of one start. A loop's *key* is its place without the epoch."""

    def __init__(self, progress: Progress, name: str):
        self._progress, self._name, self._memory = progress, name, progress.at.carried
        self._loop: Loop | None = None
        self._warned: set[str] = set()
        #: Whether the script has read ``run.step`` since the last loop, perhaps to compute a limit.
        self._has_read_step = self._may_know_step = False
        #: Whether it has read that or ``run.batch`` since the last batch was read.
        self._has_read_counter = False
        #: The loop's first batch in a list, while no backward pass has followed it.
        self._untrained: list[Any] = []
        self._reads = self._passes = 0
        self._lag: str | None = None
        #: By key: after how many batches this start has continued the loop, and how many more it took until a break.
        self._resumed: dict[tuple, tuple[int, int | None]] = {}
        #: By key: whether this start's first loop there began an epoch after the first, and if so, whether it had the
        #: first batch of the first epoch.
        self._restarts: dict[tuple, tuple[bool, bool]] = {}
        self._has_same_data = self._is_in_epoch = False
        self._has_checked_order = False

    def note_counter(self, is_between_loops: bool) -> None:
        """The script reads one of the run's counters."""
        self._has_read_step |= is_between_loops
        self._has_read_counter = True

    def before_loop(self, loop: Loop) -> None:
        """The data of a later loop than the first matters only once that takes a step, because it may evaluate."""
        self._has_checked_order = False
        if self._loop is None:
            self._check_order(loop)

    def before_commit(self, loop: Loop) -> None:
        if not self._has_checked_order and self._progress.open_steps:
            self._check_order(loop)

    def begin_loop(self, loop: Loop, is_in_epoch: bool) -> None:
        self._has_same_data = self._loop is not None and self._loop.data is loop.data
        self._loop, self._is_in_epoch, self._may_know_step = loop, is_in_epoch, self._has_read_step
        self._reads, self._untrained, self._lag = 0, [], None
        if loop.resumed_after:
            self._resumed[loop.place[::2]] = (loop.resumed_after, None)
            self._restarts[loop.place[::2]] = (False, False)
            self._check_counter(loop.place[::2])

    def after_read(self, loop: Loop, batch: Any) -> None:
        self._reads, self._has_read_counter = self._reads + 1, False
        if self._reads == 1:
            self._untrained, self._passes = [] if loop.is_manual else [batch], self._progress.backward_passes
            if self._is_in_epoch and not loop.resumed_after and not loop.is_leased:
                self._check_first_batch(loop)

    def before_count(self, loop: Loop) -> None:
        """The script asks for the next batch of a loop without manual commits."""
        passes, self._passes = self._passes, self._progress.backward_passes
        is_trained = self._passes != passes
        if self._reads == 1:
            self._lag = _FILLING if not is_trained else None
            # A thread reads at any time, so no later pattern shows it.
            if not is_trained and loop.is_on_other_thread:
                self._warn_of_prefetcher()
        elif self._lag is not None:
            self._lag = _STEADY if is_trained else _FILLING if self._lag == _FILLING else None
        if self._untrained and (is_trained or self._reads > _AHEAD_MAX):
            first = self._untrained.pop()
            if self._lag == _STEADY and loop.has_looked_up(first):
                self._warn_of_prefetcher()

    def end_loop(self, loop: Loop, is_by_iterator: bool = False) -> None:
        """With `is_by_iterator`, something between the run and the loop's body has ended it."""
        key, self._has_read_step, self._untrained = loop.place[::2], False, []
        # Unlike a count, an iterator such as takewhile() reads one more batch, and then tests the run's counter.
        is_by_iterator &= not (self._has_read_counter and self._passes == self._progress.backward_passes)
        self._passes = self._progress.backward_passes
        if loop.is_read:
            return
        self._lag, is_by_iterator = None, is_by_iterator and not self._may_know_step
        if loop.resumed_after:
            self._resumed[key] = (loop.resumed_after, self._reads)
        if is_by_iterator or (self._is_in_epoch and not loop.resumed_after):
            remember(self._memory.setdefault("breaks", {}), key, (self._reads, is_by_iterator))
        self._check_counter(key)

    def after_loop(self) -> None:
        """At the boundary that follows a loop. A prefetcher has trained its last batches by now."""
        if self._lag == _STEADY and self._progress.backward_passes != self._passes:
            self._warn_of_prefetcher()
        self._lag = None

    def _check_order(self, loop: Loop) -> None:
        self._has_checked_order = True
        if not loop.is_leased and (disorder := disorder_of(loop.data)) is not None:
            cause, remedy = disorder
            self._warn(
                f"the data of run {self._name!r} does not repeat its order, because {cause}. So a restart inside a "
                f"loop leaves out samples, and trains others twice: to train each once, {remedy}",
                DataWarning,
            )

    def _warn_of_prefetcher(self) -> None:
        self._warn(
            f"run {self._name!r} takes a batch for trained when the next is requested, but the script reads ahead, so "
            "a restart would drop batches: put the prefetcher inside run.batches(), or pass commit='manual' to Run "
            "and call run.commit() after each step",
            LoopWarning,
        )

    def _check_counter(self, key: tuple) -> None:
        """Compares the loop that this start has continued with a break in the same place, in any epoch."""
        if key in self._resumed and key in self._memory.get("breaks", ()):
            (before, after), (count, is_by_iterator) = self._resumed[key], self._memory["breaks"][key]
            if is_by_iterator or after == count:
                self._warn(
                    f"run {self._name!r} has continued a loop after {before} batches, but the script's own count of "
                    f"up to {count}, as in islice() or enumerate(), starts from 0 again, so it trains too many: pass "
                    "limit= to run.batches(), or test run.batch or run.step",
                    LoopWarning,
                )

    def _check_first_batch(self, loop: Loop) -> None:
        """A restart at the start of an epoch has no trained batch to compare, so it compares with other epochs."""
        key, found, data = loop.place[::2], loop.first_checksum, loop.data
        is_array, firsts = isinstance(data, _ARRAYS), self._memory.get("firsts", {})
        if not is_array and not _may_outlive(data):
            return
        first, kind = firsts.get(key, (found, None))
        if key not in self._restarts:
            self._restarts[key] = (key in firsts and loop.place[1] > 0, found == first)
        elif kind is None and key in firsts:
            is_in_place = is_array and self._has_same_data
            kind = _REPEATS if found == first else _IN_PLACE if is_in_place else _VARIES
        remember(self._memory.setdefault("firsts", {}), key, (first, kind))
        is_restart, has_repeated = self._restarts[key]
        is_lost = kind == _IN_PLACE if is_array else kind == _VARIES and has_repeated
        if is_restart and is_lost and not self._progress.changes.has_value(data):
            self._warn(
                f"the data of run {self._name!r} changes from epoch to epoch, but has started again with this restart. "
                + OUTLIVING_ADVICE,
                DataWarning,
            )

    def _warn(self, message: str, category: type[Warning]) -> None:
        if message not in self._warned:
            self._warned.add(message)
            warnings.warn(message, category, stacklevel=1)


def _may_outlive(data: Any) -> bool:
    """Whether it may take its batches from a source that the run does not know."""
    if isinstance(data, DataLoader):
        return isinstance(data.dataset, IterableDataset)
    return not hasattr(data, "state_dict")
