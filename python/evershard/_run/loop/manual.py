"""Notices commits that a script with ``commit="manual"`` has forgotten, or has made too early."""

from __future__ import annotations

from typing import Any

from evershard._run.loop.commit import Committer
from evershard._run.loop.loop import Loop


class ManualChecks:
    """Raises if one loop omits a commit, because a restart would repeat that batch."""

    def __init__(self, loop: Loop, name: str, committer: Committer):
        self._committer = committer
        self._differences = committer.differences
        self._loop, self._name, self._passes = loop, name, loop.progress.backward_passes
        #: How many batches were open after the first commit, which is how far the script reads ahead.
        self._depth: int | None = None
        #: The most batches of one commit, and whether more were open at the end of the data than that explains.
        self._largest, self._has_excess = 1, False
        #: The schedulers' counts at the last commit, until the next batch is read.
        self._at_commit: list[Any] | None = None

    def before_commit(self, batches: int, is_last: bool) -> None:
        loop = self._loop
        if batches > loop.open_batches:
            raise RuntimeError(
                f"run.commit() was called for {batches} of {loop.open_batches} open batches: commit each batch once"
            )
        self._largest = max(self._largest, batches)
        if loop.is_read and self._depth is not None:
            self._has_excess |= loop.open_batches >= self._depth + self._largest
        if not batches and not is_last and loop.progress.open_steps:
            raise RuntimeError("the optimizer has stepped, so run.commit() must count the batches of that step, not 0")
        self._at_commit = None

    def after_commit(self, batches: int) -> None:
        self._at_commit = self._loop.progress.scheduler_steps
        if batches and self._depth is None:
            self._depth = self._loop.open_batches

    def after_read(self) -> None:
        at_commit, self._at_commit = None if self._loop.progress.is_driven else self._at_commit, None
        if at_commit is not None and not self._loop.is_threaded and at_commit != self._loop.progress.scheduler_steps:
            if not self._differences.accepts("values"):
                # The error must not lose that step itself.
                self._committer.commit_batches(self._loop, 0)
            cause = "has stepped a scheduler after run.commit(), where a restart can lose that step"
            self._differences.stop("values", cause, "call run.commit() last")

    def check_write(self) -> None:
        """While a batch is open, the write may belong to it. A trainer repeats what follows its commits."""
        loop = self._loop
        if self._at_commit is not None and not (loop.open_batches or loop.is_threaded or loop.progress.is_driven):
            cause = "writes to an embedding's weight after run.commit(), where a restart can lose that write"
            remedy = "call run.commit() last. Before a write that follows the loop, end it with run.commit(last=True)"
            self._differences.stop("values", cause, remedy)

    def after_leaving(self, is_at_end_of_run: bool) -> None:
        """The script has gone on, and the loop is still open."""
        loop, progress = self._loop, self._loop.progress
        if self._depth is None:
            lacks_commit = progress.backward_passes > self._passes
        else:
            has_excess = self._has_excess or loop.open_batches > self._depth
            lacks_commit = loop.is_read and not loop.is_threaded and has_excess
        if progress.open_steps or lacks_commit:
            raise RuntimeError(
                f"run {self._name!r} has left a loop with {loop.open_batches} open batches, and a commit is missing: "
                "with commit='manual', call run.commit() after each batch, also one that is skipped"
            )
        # A script that leaves before it trains a batch decides that again after a restart.
        is_unclear = loop.open_batches if loop.is_read else loop.is_threaded or self._at_commit is not None
        if is_unclear and not (is_at_end_of_run or progress.is_driven):
            self._differences.stop(
                "position",
                "has left a loop without saying so, and a restart would continue that loop",
                "end it with run.commit(last=True), pass limit= to run.batches(), or break at the top of its body",
            )
