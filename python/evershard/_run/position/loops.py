"""Numbers the loops of a script, and decides which of them a restart skips."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from evershard._run.position.epoch_data import EpochData
from evershard._run.position.generator_states import GeneratorStates
from evershard._run.position.loaders import Loaders, has_grown, set_epoch
from evershard._run.position.loop import Loop, Pipelined
from evershard._run.position.position import AFTER, BEFORE, BROKEN, EPOCH_START, INSIDE, Place
from evershard._run.position.progress import Progress
from evershard._run.ranks.agreement import Agreement
from evershard._run.ranks.watchdog import Watchdog
from evershard._run.stored.membership import Membership
from evershard._torch.compat import interpreter
from evershard.job import step_of


class Started(NamedTuple):
    """What exists once a run has loaded its state."""

    progress: Progress
    marks: GeneratorStates
    loaders: Loaders
    epoch_data: EpochData
    #: Raises or warns if the script does something that a restart would lose.
    check_script: Callable[[], None]


class Loops:
    """All loops of one start. `start` loads the state, and runs when the first loop begins."""

    def __init__(
        self,
        member: Membership,
        agreement: Agreement | None,
        watchdog: Watchdog,
        overlaps: bool,
        start: Callable[[], Started],
    ):
        self._member, self._agreement, self._watchdog = member, agreement, watchdog
        self._overlaps, self._start = overlaps, start
        self.started: Started | None = None
        #: Raised by the next use of the run.
        self.error: BaseException | None = None
        self._loop: Loop | None = None
        #: How many outermost loops have begun, and inside `epochs` the place of the next loop.
        self._outer = 0
        self._next: Place | None = None

    @property
    def open_loop(self) -> Loop | None:
        loop = self._loop
        return loop if loop is not None and loop.is_open else None

    def raise_pending(self) -> None:
        if self.error is not None:
            raise self.error

    def stop(self) -> None:
        if self._loop is not None:
            self._loop.stop()

    def between_loops(self) -> Started:
        """Loads the state the first time, and ends a loop that was left without notice."""
        self.raise_pending()
        started = self.started = self.started or self._start()
        if (loop := self.open_loop) is not None:
            loop.close(is_exhausted=False)
            if self._agreement is not None:
                self._agreement.abandon_loop()
        started.check_script()
        return started

    def epochs(self, count: int, data: Any) -> Iterator[int]:
        if self._next is not None:
            raise RuntimeError("epochs() does not nest: end the other loop over epochs first")
        started = self.between_loops()
        progress = started.progress
        outer, self._outer, target = self._outer, self._outer + 1, progress.target
        started.epoch_data.check(data, outer)
        if target is not None and outer < target[0]:
            return progress.skip_outer(outer)
        progress.begin_outer()
        first = target[1] if target is not None and outer == target[0] else 0
        try:
            for epoch in range(first, count):
                if progress.target is None or progress.target <= (outer, epoch, -1):
                    progress.arrive()
                    progress.commit((outer, epoch, -1), BEFORE)
                    progress.at.begin_epoch(progress.generators.get())
                else:
                    progress.generators.set(progress.at.marks[EPOCH_START])
                self._next = (outer, epoch, 0)
                yield epoch
                self.between_loops()
                progress.arrive()
                progress.at.end_epoch()
                progress.commit((outer, epoch + 1, -1), BEFORE, progress.may_commit_end)
            progress.arrive()
        finally:
            self._next = None
            progress.end_outer()

    def batches(self, data: Any, pipelined: Pipelined) -> Iterator[Any]:
        started, is_in_epoch = self.between_loops(), self._next is not None
        progress, place = started.progress, self._next or (self._outer, 0, 0)
        if is_in_epoch:
            self._next = (*place[:2], place[2] + 1)
        else:
            self._outer += 1
        self._watchdog.beat()
        if self._skips(started, data, place):
            return
        if not is_in_epoch:
            progress.begin_outer()
        loop = self._loop = Loop(progress, started.loaders, started.marks, self._watchdog, data, place)
        driver, handled = [id(frame) for frame in interpreter.consumers()[-1:]], sys.exc_info()[1]
        try:
            loop.start(self._member.join(), place[1] if is_in_epoch else None, pipelined)
            if self._agreement is not None:
                self._agreement.begin_loop()
            while True:
                try:
                    batch = loop.next()
                except StopIteration:
                    break
                yield batch
                self._watchdog.beat()
                if not loop.is_open:
                    self.raise_pending()
                    raise RuntimeError("a later loop has ended this one: use one loop over batches() at a time")
                started.check_script()
                loop.commit()
        except GeneratorExit:
            frames = interpreter.consumers()
            # Otherwise the next boundary commits the step, unless the exception ends the run.
            if loop.is_open and not interpreter.IS_KNOWN:
                self._break_at_next_use(loop, handled)
            elif loop.is_open and frames and [id(frames[-1])] == driver and not interpreter.is_raising(frames):
                self._break(loop)
            raise
        except BaseException as error:
            if loop.is_open:
                loop.stop()
                self.error = RuntimeError(f"a loop of this run has failed with {error!r}: start the run again")
            raise
        loop.close(is_exhausted=True)
        have_all_ended = self._agreement is None or self._agreement.end_loop(is_exhausted=True)
        is_last = have_all_ended and not is_in_epoch and loop.has_trained
        progress.commit(place, AFTER, is_last and progress.may_commit_end)

    def _skips(self, started: Started, data: Any, place: Place) -> bool:
        """Whether an earlier start has finished this loop."""
        progress = started.progress
        target, at = progress.target, progress.at
        if place == target and at.moment == AFTER:
            has_more = has_grown(data, at.start, self._member.size)
            if self._agreement.on_any_rank(has_more) if self._agreement else has_more:
                at.reopen_loop()
        if target is None or place > target or (place == target and at.moment in (BEFORE, INSIDE)):
            return False
        started.loaders.skip(data, place)
        if place == target:
            if self._next is not None and at.start is not None:
                set_epoch(data, place[1])
            started.loaders.compare_finished(data, at.start)
            progress.arrive()
            if self._agreement is not None:
                self._agreement.begin_loop()
                self._agreement.end_loop(is_exhausted=at.moment == AFTER)
        elif self._next is not None:
            progress.generators.set(started.marks.after(place[2]))
        else:
            progress.skip_outer(place[0])
        return True

    def _break(self, loop: Loop) -> None:
        try:
            loop.close(is_exhausted=False)
            loop.progress.commit(loop.place, BROKEN)
            if self._overlaps:
                step_of(self._member.join()).drain()
            if self._agreement is not None:
                self._agreement.end_loop(is_exhausted=False)
        except BaseException as error:
            if self._agreement is not None:
                # The script's next collective may wait before the run can raise this.
                print(f"run {self._member.name!r} has failed at a break: {error!r}", file=sys.stderr, flush=True)
            # Python ignores the errors of a generator that it closes.
            self.error = error

    def _break_at_next_use(self, loop: Loop, handled: BaseException | None) -> None:
        """A script that uses the cluster again, and is handling no new exception, has left the loop on purpose."""

        def commit() -> None:
            if loop.is_open and sys.exc_info()[1] in (None, handled):
                self._break(loop)
                self.raise_pending()

        loop.stop_pipeline()
        self._member.cluster._deferred.before_next_use(commit)
