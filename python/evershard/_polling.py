"""The pause between two polls of something that cannot notify this process."""

from __future__ import annotations

import secrets
import time

_SHORTEST_SECONDS = 0.002


def pause(since: float, longest: float) -> None:
    """Sleeps for about a tenth of the time since the ``time.monotonic()`` value `since`, and at most `longest` seconds.

    So polling prolongs a wait by a tenth at most. The random part separates processes that poll in step.
    """
    seconds = min(max((time.monotonic() - since) / 10, _SHORTEST_SECONDS), longest)
    # The script owns the generator of `random`.
    time.sleep(seconds * (1 - secrets.randbelow(50) / 100))
