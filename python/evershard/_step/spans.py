"""When a run with resident rows commits by itself. No result depends on that."""

from __future__ import annotations

from time import monotonic

#: A span lasts at least this long once it has grown, and this many times as long as storing the local state. The rows'
#: time does not count, because it grows with the span.
SECONDS_MIN, STORE_FACTOR = 1.0, 5.0
#: The same for comparing the script's large values, during which it does not train.
COMPARE_FACTOR = 40.0


class Spans:
    """The first span has one step, so that a crash loop makes progress. Each later one may be twice as long.

    Args:
        checkpoint_steps: the job's checkpoints fall on the multiples of this clock. 0 if they do not.
    """

    def __init__(self, checkpoint_steps: int):
        self._checkpoint_steps = checkpoint_steps
        self.is_first = True
        self._steps_max = 1
        self._store_seconds = self.compare_seconds = 0.0
        self._began = monotonic()
        self._is_hurried = False

    @property
    def _seconds_max(self) -> float:
        return max(SECONDS_MIN, STORE_FACTOR * self._store_seconds, COMPARE_FACTOR * self.compare_seconds)

    def is_scheduled(self, clock: int) -> bool:
        """Whether a checkpoint needs a commit of exactly this clock."""
        return bool(self._checkpoint_steps) and not clock % self._checkpoint_steps

    def is_due(self, steps: int) -> bool:
        return self._is_hurried or steps >= self._steps_max or monotonic() - self._began >= self._seconds_max

    def is_overdue(self) -> bool:
        """Whether the script has reached no boundary for long after the end of the span."""
        return monotonic() - self._began >= 2 * self._seconds_max

    def hurry(self) -> None:
        """The next boundary commits."""
        self._is_hurried = True

    def note_cut(self, steps: int) -> None:
        """A commit of so many steps has begun. One that the script has asked for early does not shorten the next."""
        self.is_first = self._is_hurried = False
        self._steps_max = max(self._steps_max, 2 * steps)
        self._began = monotonic()

    def note_store(self, seconds: float) -> None:
        self._store_seconds = seconds
