"""Gives the code that a restart repeats before a loop the ``run.step`` and ``run.batch`` of its first time.

Before some loops, a script uses them to find out where it continues (wrappers.py). Those loops get no record, so the
code before them sees the stored position.
"""

from __future__ import annotations

from collections.abc import Callable

from evershard._run.stored import counters
from evershard._run.stored.counters import Counters
from evershard._run.stored.position import Position


class RepeatedCode:
    """That of one start. `at` is the loaded position."""

    def __init__(self, at: Position, open_steps: Callable[[], int]):
        self._at = at
        self._open_steps = open_steps
        self._before_outer = counters.records_of(at.before_outer)
        self._before_inner = counters.records_of(at.before_inner)
        #: Those with which the script's present code has begun, and the open steps of that moment.
        self._began: Counters | None = None
        self._open_then = 0
        self._is_repeating = False
        #: Whether repeated code has read the stored position's. A state of release 0.10.0 has no records to offer.
        self.has_seen_later = False

    def seen(self) -> Counters:
        """What the script gets now."""
        if self._is_repeating and self._began is not None:
            return self._began._replace(steps=self._began.steps + self._open_steps() - self._open_then)
        self.has_seen_later |= self._is_repeating and self._at.before_outer[0] > 0
        return Counters(self._at.steps + self._open_steps(), self._at.batches)

    def repeat(self, loop: int, is_outer: bool) -> None:
        """The script is about to repeat the code before this outermost loop, or this loop of the stored epoch."""
        self._is_repeating = True
        self._began = (self._before_outer if is_outer else self._before_inner).get(loop)
        self._open_then = self._open_steps()

    def begin(self) -> None:
        """The script is about to run code that no commit has covered."""
        self._is_repeating = False
        self._began = self.seen()

    def record(self, loop: int, is_outer: bool, shows_position: bool) -> None:
        """This loop is about to yield its first item. If it `shows_position`, it gets no record."""
        if self._is_repeating:
            return
        began = None if shows_position else self._began or self.seen()
        if is_outer:
            self._at.before_outer = counters.extended(self._at.before_outer, loop, began)
        else:
            self._at.before_inner = counters.extended(self._at.before_inner, loop, began)
