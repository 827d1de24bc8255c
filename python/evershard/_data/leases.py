"""The partitions of one loop, and the progress in them that the job does not have yet."""

from __future__ import annotations

from collections import deque

from evershard._step.hooks import Progress

#: The most partitions with uncommitted progress, of one rank and of all. A finished partition stays open until its
#: commit. Each lease lists the rank's open ones, and a job leases no more while 16,384 are open.
RANK_MAX, JOB_MAX = 1024, 8192


class Leases:
    """A stepwise worker's tick counts as a commit at once, so its source must first wait for the ticks in flight."""

    def __init__(self) -> None:
        #: The leased partitions that no commit has finished. In a stream, those that a commit is to release.
        self.held: set[int] = set()
        #: By partition: the latest progress that the source has put into a step, until that step is committed.
        self.uncommitted: dict[int, Progress] = {}
        #: The steps that have ended and are not committed, each with the clock after it.
        self._ticks: deque[tuple[int, list[Progress]]] = deque()

    def is_full(self, ranks: int) -> bool:
        """Whether a span of resident rows must end."""
        return len(self.uncommitted) >= min(RANK_MAX, JOB_MAX // ranks)

    def note_read(self, progress: list[Progress]) -> None:
        self.uncommitted.update({one[0]: one for one in progress})

    def note_tick(self, clock: int, progress: list[Progress]) -> None:
        """For a tick on resident rows, which only a later commit takes to the job."""
        self._ticks.append((clock, progress))

    def note_clock(self, committed: int) -> None:
        """The job has reached this clock."""
        while self._ticks and self._ticks[0][0] <= committed:
            self.note_commit(self._ticks.popleft()[1])

    def note_commit(self, progress: list[Progress]) -> None:
        for one in progress:
            if one[2]:
                self.held.discard(one[0])
            if self.uncommitted.get(one[0]) == one:
                del self.uncommitted[one[0]]
