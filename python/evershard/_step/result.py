"""The rows as a run's step leaves them, for reads between ``optimizer.step()`` and the commit.

A shard's leader computes them once all workers have announced their pushes. So each of several workers announces at
once: another one may read while this one waits in a barrier. A lone worker announces at its first read.

A thread repeats the announcement, because a leader drops the pushes of an idle step, and ignores a worker whose join it
has not seen yet. The repetition also sends the pushes to a new leader, which would get them only from the tick.
"""

from __future__ import annotations

import contextlib
import dataclasses
import threading
from collections.abc import Sequence
from typing import TYPE_CHECKING

from evershard._step.threads import Thread
from evershard.errors import EvershardError

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray

    from evershard._evershard import EarlyStep, RowsAhead, TableHandle

    #: A pull that has started, or a table and its ids.
    Wanted = RowsAhead | tuple[TableHandle, NDArray[np.uint64]]

ANNOUNCE_EVERY_SECONDS = 1.0


@dataclasses.dataclass(eq=False)
class StepResult:
    """That of one step, which gets no more pushes."""

    step: EarlyStep
    #: The names of the tables that the step trains.
    tables: frozenset[str]
    is_announced: bool = False

    def announce(self) -> None:
        self.step.announce()
        self.is_announced = True

    def pull(self, requests: Sequence[Wanted]) -> list[NDArray[np.float32]]:
        """The flat rows of each request."""
        if not self.is_announced:
            self.announce()
        pulled = self.step.pull(requests)
        if pulled is None:
            raise RuntimeError(
                "the servers did not return the rows of this step, which is not committed yet. Within the client's "
                "timeout, another rank has not stepped, or a shard has had no leader. A read at the top of the loop's "
                "body, or in a function of run.after_step(), waits for both"
            )
        return pulled[0]


class Announcer:
    """Holds the result of a worker's open step, and repeats its announcement. Its thread starts with the first."""

    def __init__(self) -> None:
        self.result: StepResult | None = None
        self._stopped = threading.Event()
        self._thread = Thread("evershard-announcer", self._run, self.stop)

    def begin(self, result: StepResult) -> None:
        self.result = result
        if self._thread.ident is None:
            self._thread.start()

    def stop(self) -> None:
        self.result = None
        self._stopped.set()

    def finish(self) -> None:
        """Stops the thread and waits for it."""
        self.stop()
        self._thread.finish()

    def _run(self) -> None:
        while not self._stopped.wait(ANNOUNCE_EVERY_SECONDS):
            if (result := self.result) is not None:
                # The worker's own calls report it.
                with contextlib.suppress(EvershardError):
                    result.step.repeat()
