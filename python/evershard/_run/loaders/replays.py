"""A restart *replays* data that cannot seek: it reads the trained items again. This reports what that costs."""

from __future__ import annotations

import contextlib
import datetime
import random
from collections.abc import Callable, Iterator
from time import monotonic

import numpy as np
import torch

#: A run says in advance if a replay would take longer.
SLOW_SECONDS = 300.0
#: The time between two lines of progress doubles from the first value to the second.
_PAUSE_SECONDS, _PAUSE_SECONDS_MAX = 5.0, 60.0


class Replays:
    """Those of one start. `beat` shows the watchdog that the rank is alive, and `say` prints."""

    def __init__(self, beat: Callable[[], None], say: Callable[[str], None]):
        self.beat, self.say = beat, say
        self._has_announced = False

    def begin(self, total: int, unit: str) -> Callable[[int], None]:
        """Call the result after each item, with the count so far."""
        began = said = monotonic()
        pause = _PAUSE_SECONDS

        def advance(count: int) -> None:
            nonlocal said, pause
            self.beat()
            if (now := monotonic()) - said >= pause:
                said, pause = now, min(2 * pause, _PAUSE_SECONDS_MAX)
                left = datetime.timedelta(seconds=round((now - began) * (total - count) / count))
                self.say(f"replays its data: {count} of {total} {unit}, about {left} left")

        return advance

    def foresee(self, seconds: float, remedy: str) -> None:
        """`seconds` is what a replay would take after a restart at this moment."""
        if seconds > SLOW_SECONDS and not self._has_announced:
            self._has_announced = True
            self.say(
                "would load its trained data again after a restart, which may take over "
                f"{SLOW_SECONDS / 60:g} minutes by now, and more with each batch: {remedy}"
            )


@contextlib.contextmanager
def restoring_generators() -> Iterator[None]:
    """Undoes the block's draws from the global generators."""
    states = torch.get_rng_state(), np.random.get_state(), random.getstate()
    try:
        yield
    finally:
        torch.set_rng_state(states[0])
        np.random.set_state(states[1])
        random.setstate(states[2])
