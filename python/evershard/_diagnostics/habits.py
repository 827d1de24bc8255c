"""Stops a script that loops over its data in a way that a restart cannot continue.

* A prefetcher around `Run.batches` makes the run count a batch before it is trained.
* Some data has another order in each pass, whatever its seeds.

Each waits for evidence, because a correct script can look similar. Evidence from the first steps raises at once. Later
evidence is printed and stored, and stops a restart inside that loop.
"""

from __future__ import annotations

from typing import Any

from evershard._run.loaders.carried import remember
from evershard._run.loop.loop import Loop
from evershard._run.loop.observer import Observer
from evershard._run.loop.progress import Progress
from evershard._run.stored.differences import Differences
from evershard._run.stored.position import INSIDE
from evershard._torch.compat.unordered import disorder_of

#: A prefetcher first reads without a backward pass, and from then on has one after each read.
_FILLING, _STEADY = "filling", "steady"
#: A loop's first batch is kept for a comparison until this many have been read.
_AHEAD_MAX = 64
#: A run with more steps than this is not ended for a habit.
FIRST_STEPS = 100


class Habits(Observer):
    """Follows the loops of one start. A loop's *key* is its place without the epoch."""

    def __init__(self, progress: Progress, differences: Differences):
        self._progress = progress
        self._differences = differences
        #: By key: the cause and the remedy of each loop that no restart can continue. It is a stored format.
        self._found: dict[tuple[int, ...], tuple[str, str]] = progress.at.carried.setdefault("habits", {})
        self._key: tuple[int, ...] = ()
        self._is_first_loop = True
        #: Whether this start has continued a loop, and has not committed since.
        self._is_continuing = False
        #: The loop's first batch in a list, while no backward pass has followed it.
        self._untrained: list[Any] = []
        self._reads = self._passes = 0
        self._lag: str | None = None
        self._has_checked_order = False

    def begin_loop(self, loop: Loop) -> None:
        at = self._progress.at
        self._key = loop.place[::2]
        self._is_continuing = self._progress.target == loop.place and at.moment == INSIDE
        if self._is_continuing and self._key in self._found:
            self._differences.stop("order", *self._found[self._key])
        elif self._progress.target is None and loop.is_manual:
            self._found.pop(self._key, None)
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
        if self._reads == 1:
            self._untrained = [] if loop.is_manual else [batch]
            self._passes = self._progress.backward_passes

    def after_batches(self, loop: Loop, count: int) -> None:
        if not loop.is_manual:
            self._check_lag(loop)
        if not self._has_checked_order and self._progress.open_steps:
            self._check_order(loop)

    def end_loop(self, loop: Loop) -> None:
        self._untrained = []
        self._passes = self._progress.backward_passes
        if not loop.is_read:
            self._lag = None

    def between_loops(self) -> None:
        """A prefetcher has trained its last batches by now."""
        lag = self._lag
        self._lag = None
        if lag == _STEADY and self._progress.backward_passes != self._passes:
            self._report_prefetcher()

    def after_commit(self) -> None:
        self._is_continuing = False

    def _check_lag(self, loop: Loop) -> None:
        """The script asks for the next batch of a loop without manual commits."""
        passes, self._passes = self._passes, self._progress.backward_passes
        is_trained = self._passes != passes
        if self._reads == 1:
            self._lag = _FILLING if not is_trained else None
            # A thread reads at any time, so no later pattern shows it.
            if not is_trained and loop.is_on_other_thread:
                self._report_prefetcher()
        elif self._lag is not None:
            self._lag = _STEADY if is_trained else _FILLING if self._lag == _FILLING else None
        if self._untrained and (is_trained or self._reads > _AHEAD_MAX):
            first = self._untrained.pop()
            if self._lag == _STEADY and loop.has_looked_up(first):
                self._report_prefetcher()

    def _check_order(self, loop: Loop) -> None:
        self._has_checked_order = True
        if not loop.is_leased and (disorder := disorder_of(loop.data)) is not None:
            cause = f"has data that does not repeat its order, because {disorder[0]}"
            self._report(cause, f"to train each sample once through a restart, {disorder[1]}")

    def _report_prefetcher(self) -> None:
        self._report(
            "takes a batch for trained when the next is requested, but the script reads ahead",
            "to drop no batch in a restart, put the prefetcher inside run.batches(), or pass commit='manual' to Run "
            "and call run.commit() after each step",
        )

    def _report(self, cause: str, remedy: str) -> None:
        remember(self._found, self._key, (cause, remedy))
        if self._is_continuing or self._progress.at.steps <= FIRST_STEPS:
            self._differences.stop("order", cause, remedy)
        else:
            self._differences.foresee(cause, remedy, "order")
