"""Tells a ``break`` from an exception in a loop that commits automatically. Both just close its generator."""

from __future__ import annotations

import platform
import sys
from collections.abc import Callable

from evershard._run.loop.loop import Loop
from evershard._torch.compat import interpreter
from evershard.cluster import Cluster


def require_support(name: str) -> None:
    """For ranks that step together. A late commit would deadlock with their next collective, such as a barrier."""
    if not interpreter.IS_KNOWN:
        raise RuntimeError(
            f"run {name!r} has several ranks, and this version of Evershard cannot commit at a break under "
            f"{platform.python_implementation()} {platform.python_version()}, which fails its self-test, so they could "
            "deadlock: use CPython 3.15 or older, upgrade Evershard, or pass commit='manual' to Run"
        )


class BreakDetection:
    """That of one loop. Its generator must call the constructor and `after_close` itself.

    Args:
        commit: ends the loop with its last step.
        raise_pending: raises the error of that commit.
    """

    def __init__(self, loop: Loop, cluster: Cluster, commit: Callable[[], None], raise_pending: Callable[[], None]):
        self._loop, self._cluster, self._commit, self._raise_pending = loop, cluster, commit, raise_pending
        self._consumer = [id(frame) for frame in interpreter.consumers()[1:][-1:]]
        self._handled = sys.exc_info()[1]

    def after_close(self) -> None:
        """Without a ``break``, the next boundary commits the step, unless an exception ends the run."""
        # The first frame is that of the loop's generator.
        frames = interpreter.consumers()[1:]
        if not interpreter.IS_KNOWN:
            self._loop.stop_pipeline()
            self._cluster._deferred.before_next_use(self._at_next_use)
        elif frames and [id(frames[-1])] == self._consumer and not interpreter.is_raising(frames):
            self._commit()

    def _at_next_use(self) -> None:
        """A script that uses the cluster again, and is handling no new exception, has left the loop on purpose."""
        if self._loop.is_open and sys.exc_info()[1] in (None, self._handled):
            self._commit()
            self._raise_pending()
