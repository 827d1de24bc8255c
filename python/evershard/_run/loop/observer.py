"""The one interface through which checks follow a run."""

from __future__ import annotations

from evershard._run.loop.loop import Loop


class Observer:
    """Follows one start of a run. It may print, warn or raise, but it changes neither the model nor the position.

    Each method does nothing by default. A script with epochs causes these calls::

        for epoch in run.epochs(3):        between_loops, and for each epoch begin_epoch
            for batch in run.batches(x):   between_loops, begin_loop, and for each batch after_read
                ...                        after_batches, and if the step commits, before_commit and after_commit
            ...                            end_loop
                                           between_loops, end_epoch
        ...                                between_loops, finish, close

    A restart skips finished epochs and loops, and with them their calls. The end of a loop or epoch may commit too.
    """

    def begin_epoch(self) -> None:
        """Precedes the script's code for an epoch."""

    def end_epoch(self, epoch: int) -> bool:
        """Returns True if the epoch has failed to train. Its end is then not committed, so a restart repeats it."""
        return False

    def begin_loop(self, loop: Loop) -> None:
        """Precedes the first use of the loop's data."""

    def after_read(self, loop: Loop, batch: object) -> None:
        """The script is about to get this batch. The caller may be a prefetcher's thread."""

    def after_batches(self, loop: Loop, count: int) -> None:
        """The script is done with the oldest `count` open batches. The position does not include them yet."""

    def end_loop(self, loop: Loop) -> None:
        """Its data has ended, or the script has left it."""

    def between_loops(self) -> None:
        """The script begins a loop, or ends an epoch or the run. No loop over batches is open."""

    def before_commit(self, has_stepped: bool) -> None:
        """Raises to refuse the commit. The end of a loop or epoch can commit without a step."""

    def after_commit(self) -> None:
        """Precedes the functions of `Run.after_step`. With ``overlap=True``, the tick may still be in flight."""

    def finish(self) -> None:
        """Follows the last commit of a run that has ended without an error."""

    def close(self) -> None:
        """The last call, also after an error."""
