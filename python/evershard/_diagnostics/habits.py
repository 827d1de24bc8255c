"""Warns of ways to loop over data that a restart cannot continue.

* A prefetcher around `Run.batches` makes the run count a batch before it is trained.
* A counter of the script's own, as in ``islice``, starts from 0 in a loop that a restart continues.
* Some data has another order in each pass, whatever its seeds.

Each warning waits for evidence, because a correct script can look similar.
"""

from __future__ import annotations

import warnings
from typing import Any

from evershard._run.loaders.carried import remember
from evershard._run.loop.loop import Loop
from evershard._run.loop.observer import Observer
from evershard._run.loop.progress import Progress
from evershard._torch.compat.unordered import disorder_of
from evershard.errors import DataWarning, LoopWarning

#: A prefetcher first reads without a backward pass, and from then on has one after each read.
_FILLING, _STEADY = "filling", "steady"
#: A loop's first batch is kept for a comparison until this many have been read.
_AHEAD_MAX = 64


class Habits(Observer):
    """Follows the loops of one start. A loop's *key* is its place without the epoch."""

    def __init__(self, progress: Progress, name: str):
        self._progress, self._name, self._memory = progress, name, progress.at.carried
        self._is_first_loop = True
        self._warned: set[str] = set()
        #: The progress's counts of the script's reads: of ``run.step`` at the end of the last loop, and of any counter
        #: when the last batch was read.
        self._step_reads = 0
        self._counter_reads = 0
        #: Whether the script has read ``run.step`` before this loop, perhaps to compute a limit.
        self._may_know_step = False
        #: The loop's first batch in a list, while no backward pass has followed it.
        self._untrained: list[Any] = []
        self._reads = self._passes = 0
        self._lag: str | None = None
        #: By key: after how many batches this start has continued the loop, and how many more it took until a break.
        self._resumed: dict[tuple, tuple[int, int | None]] = {}
        self._has_checked_order = False

    def begin_loop(self, loop: Loop) -> None:
        self._may_know_step = self._progress.step_reads_between_loops > self._step_reads
        self._reads = 0
        self._untrained = []
        self._lag = None
        self._has_checked_order = False
        # The data of a later loop matters only once that takes a step, because it may evaluate.
        if self._is_first_loop:
            self._is_first_loop = False
            self._check_order(loop)

    def after_read(self, loop: Loop, batch: object) -> None:
        self._reads += 1
        self._counter_reads = self._progress.counter_reads
        if self._reads == 1:
            self._untrained = [] if loop.is_manual else [batch]
            self._passes = self._progress.backward_passes
            if loop.resumed_after:
                self._resumed[loop.place[::2]] = (loop.resumed_after, None)
                self._check_counter(loop.place[::2])

    def after_batches(self, loop: Loop, count: int) -> None:
        if not loop.is_manual:
            self._check_lag(loop)
        if not self._has_checked_order and self._progress.open_steps:
            self._check_order(loop)

    def end_loop(self, loop: Loop, is_by_iterator: bool) -> None:
        key = loop.place[::2]
        self._step_reads = self._progress.step_reads_between_loops
        self._untrained = []
        # Unlike a count, an iterator such as takewhile() reads one more batch, and then tests the run's counter.
        has_read_counter = self._progress.counter_reads > self._counter_reads
        is_by_iterator &= not (has_read_counter and self._passes == self._progress.backward_passes)
        self._passes = self._progress.backward_passes
        if loop.is_read or loop.is_manual:
            return
        self._lag, is_by_iterator = None, is_by_iterator and not self._may_know_step
        if loop.resumed_after:
            self._resumed[key] = (loop.resumed_after, self._reads)
        if is_by_iterator or (loop.is_in_epoch and not loop.resumed_after):
            remember(self._memory.setdefault("breaks", {}), key, (self._reads, is_by_iterator))
        self._check_counter(key)

    def between_loops(self) -> None:
        """A prefetcher has trained its last batches by now."""
        if self._lag == _STEADY and self._progress.backward_passes != self._passes:
            self._warn_of_prefetcher()
        self._lag = None

    def _check_lag(self, loop: Loop) -> None:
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

    def _warn(self, message: str, category: type[Warning]) -> None:
        if message not in self._warned:
            self._warned.add(message)
            warnings.warn(message, category, stacklevel=1)
