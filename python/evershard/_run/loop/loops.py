"""Numbers the loops of a script, and decides which of them a restart skips."""

from __future__ import annotations

import contextlib
import functools
import sys
import threading
from collections.abc import Callable, Generator, Iterator, Sequence
from typing import Any, NamedTuple

from evershard._run.loaders.evidence import has_grown
from evershard._run.loaders.loaders import Loaders
from evershard._run.loop.automatic import BreakDetection
from evershard._run.loop.checkpoint_waits import CheckpointWaits
from evershard._run.loop.commit import Committer
from evershard._run.loop.epoch_data import EpochData
from evershard._run.loop.generator_states import GeneratorStates
from evershard._run.loop.loop import Loop, Source
from evershard._run.loop.manual import ManualChecks
from evershard._run.loop.observer import Observer
from evershard._run.loop.pausing import paused
from evershard._run.loop.progress import Progress
from evershard._run.loop.wrappers import Wrappers
from evershard._run.ranks.agreement import Agreement
from evershard._run.ranks.watchdog import Watchdog
from evershard._run.stored.membership import Membership
from evershard._run.stored.position import AFTER, BEFORE, BROKEN, EPOCH_START, INSIDE, Place
from evershard._torch.compat.libraries import is_prepared
from evershard._torch.pull import ahead
from evershard._torch.ranks import pace
from evershard.job import step_of


class Started(NamedTuple):
    """What exists once a run has loaded its state."""

    progress: Progress
    committer: Committer
    observers: Sequence[Observer]
    marks: GeneratorStates
    loaders: Loaders
    epoch_data: EpochData
    checkpoint_waits: CheckpointWaits
    overlaps: bool
    #: None under a trainer, which counts its batches itself.
    wrappers: Wrappers | None


class Loops:
    """All loops of one start. `start` loads the state, and runs when the first loop begins."""

    def __init__(
        self,
        member: Membership,
        agreement: Agreement | None,
        watchdog: Watchdog,
        is_manual: bool,
        start: Callable[[], Started],
    ):
        self._member, self._agreement, self._watchdog = member, agreement, watchdog
        self._is_manual, self._start = is_manual, start
        self.started: Started | None = None
        #: Raised by the next use of the run.
        self.error: BaseException | None = None
        self._loop: Loop | None = None
        self._manual: ManualChecks | None = None
        #: Whether the script has ended the latest loop with ``last=True``.
        self._is_cut = False
        #: How many outermost loops have begun, and inside `epochs` the place of the next loop.
        self._outer = 0
        self._next: Place | None = None

    @property
    def open_loop(self) -> Loop | None:
        loop = self._loop
        return loop if loop is not None and loop.is_open else None

    @property
    def has_open_batch(self) -> bool:
        return self._loop is not None and self._loop.open_batches > 0

    def raise_pending(self) -> None:
        if self.error is not None:
            raise self.error

    def check_write(self) -> None:
        """Raises if a restart would neither have nor repeat a write to a weight at this point of the script."""
        if self._manual is not None and self.open_loop is not None:
            self._manual.check_write()

    def stop(self) -> None:
        with contextlib.suppress(ValueError):
            self._member.cluster._catalog.checkpoint_pauses.remove(self._pause)
        if self._loop is not None:
            self._loop.stop()
        if self.started is not None:
            self.started.committer.weights.loops = None
            if self.started.wrappers is not None:
                self.started.wrappers.close()

    def between_loops(self, is_at_end_of_run: bool = False) -> Started:
        """Loads the state the first time, and ends a loop that was left without notice."""
        self.raise_pending()
        started = self._loaded()
        if (loop := self.open_loop) is not None:
            if self._manual is not None:
                with self._failing(loop):
                    self._manual.after_leaving(is_at_end_of_run)
            if loop.is_threaded and loop.is_read and not loop.open_batches:
                self._end(loop, may_commit=False)
            else:
                self._close(loop, is_exhausted=False)
                if self._agreement is not None:
                    self._agreement.abandon_loop()
        for observer in started.observers:
            observer.between_loops()
        return started

    def epochs(self, count: int, data: Any) -> Generator[int, None, None]:
        if self._next is not None:
            raise RuntimeError("epochs() does not nest: end the other loop over epochs first")
        started = self.between_loops()
        progress = started.progress
        committer = started.committer
        outer, self._outer, target = self._outer, self._outer + 1, progress.target
        values = progress.values
        values.enter(threading.get_ident())
        is_skipped = target is not None and outer < target[0]
        first = target[1] if target is not None and outer == target[0] else 0
        started.epoch_data.check(data, outer, has_epochs_left=is_skipped or first < count)
        if data is None:
            values.check_data(has_epochs_left=is_skipped or first < count)
        if is_skipped:
            return progress.skip_outer(outer)
        if target is not None and outer == target[0] and (outer, count, -1) < target:
            cause = f"is at {progress.at.describe()}, which is beyond the script's {count} epochs"
            committer.differences.stop("position", cause, "train another experiment under another name")
        progress.begin_outer()
        values.begin_outer()
        if started.wrappers is not None and first < count:
            started.wrappers.begin(None, first, is_open=lambda: self._next is not None and self._next[0] == outer)
            progress.repeated.record(outer, is_outer=True, shows_position=started.wrappers.needs_position)
        try:
            for epoch in range(first, count):
                if progress.target is None or progress.target <= (outer, epoch, -1):
                    progress.arrive()
                    committer.commit((outer, epoch, -1), BEFORE)
                    progress.at.begin_epoch(progress.generators.get())
                    progress.repeated.begin()
                else:
                    progress.pass_place((outer, epoch, -1))
                    progress.generators.set(progress.at.marks[EPOCH_START])
                    progress.repeated.repeat(0, is_outer=False)
                self._next = (outer, epoch, 0)
                values.begin_epoch(self._next, is_last=epoch == count - 1)
                steps_before = progress.at.steps + progress.open_steps if progress.target is None else None
                for observer in started.observers:
                    observer.begin_epoch()
                yield epoch
                self.between_loops()
                progress.arrive()
                is_forced = self._commits_epoch(started, epoch, steps_before)
                progress.at.end_epoch()
                committer.commit((outer, epoch + 1, -1), BEFORE, is_forced)
            progress.arrive()
            if first < count and not committer.has_just_committed:
                committer.note_uncommitted_end()
            values.end_outer(outer)
        except GeneratorExit:
            # An exception in the loop's body also gets here, and may have left the device unusable.
            with contextlib.suppress(RuntimeError):
                committer.note_uncommitted_end()
                values.end_outer(outer)
            raise
        finally:
            self._next = None
            progress.end_outer(progress.generators.get())

    def batches(self, source: Source, pauses: bool) -> Generator[Any, None, None]:
        """With `pauses`, it yields True once the loop has started."""
        started = self.between_loops()
        values = started.progress.values
        values.enter(source.thread)
        if (loop := self._new_loop(started, source)) is None:
            return
        breaks = BreakDetection(loop, self._member.cluster, functools.partial(self._break, loop), self.raise_pending)
        try:
            self._begin(started, loop)
            first = started.progress.at.batches
            if started.wrappers is not None:
                started.wrappers.begin(loop, first, is_open=lambda: loop.is_open)
                number = loop.place[2] if loop.is_in_epoch else loop.place[0]
                # A state without a record of this loop cannot get one later.
                shows_position = started.wrappers.needs_position or first > 0
                started.progress.repeated.record(number, not loop.is_in_epoch, shows_position)
            if pauses:
                yield True
            while loop.is_open and (batch := loop.next()):
                if loop.last_index == first:
                    values.after_first_read()
                for observer in started.observers:
                    observer.after_read(loop, batch[0])
                if self._manual is not None:
                    self._manual.after_read()
                yield batch.pop()
                self._watchdog.beat()
                if not loop.is_open:
                    self.raise_pending()
                    if loop.is_threaded or (loop is self._loop and self._is_cut):
                        return
                    raise RuntimeError("a later loop has ended this one: use one loop over batches() at a time")
                if not self._is_manual:
                    started.committer.commit_batches(loop, 1)
            if loop.is_open and not (loop.open_batches or loop.is_threaded):
                self._end(loop)
        except GeneratorExit:
            if loop.is_open and not self._is_manual:
                breaks.after_close()
            raise
        except BaseException as error:
            if loop.is_open:
                self._fail(loop, error)
            raise

    def commit(self, batches: int, is_last: bool) -> None:
        """The script's own call."""
        self.raise_pending()
        loop, manual = self.open_loop, self._manual
        if loop is None or manual is None:
            if batches:
                raise RuntimeError("run.commit() has found no open batch: call it once for each of run.batches()")
            started = self.started
            # A step between two loops belongs to the next boundary, where a restart does not repeat it.
            if started is not None and not is_last and not started.progress.open_steps:
                started.committer.commit(None, started.progress.at.moment, started.committer.may_commit_end())
            return
        committer = self._loaded().committer
        manual.before_commit(batches, is_last)
        self._watchdog.beat()
        with self._failing(loop):
            if is_last:
                self._is_cut = True
                loop.count(batches)
                self._cut(loop, is_forced=batches > 0 if loop.is_leased else committer.may_commit_end())
                return
            committer.commit_batches(loop, batches)
            manual.after_commit(batches)
            if loop.is_read and not (loop.open_batches or loop.is_threaded):
                self._end(loop)
            elif loop.is_read and not loop.open_batches:
                # A prefetcher's loop ends only at the next one.
                committer.store_span()
            else:
                loop.begin_next()

    def _loaded(self) -> Started:
        if self.started is None:
            self.started = self._start()
            self.started.committer.weights.loops = self
            self._member.cluster._catalog.checkpoint_pauses.append(self._pause)
        return self.started

    @contextlib.contextmanager
    def _pause(self) -> Iterator[None]:
        """Surrounds a wait for a checkpoint. Only one of the training thread holds the run up."""
        started = self._loaded()
        if started.progress.thread != threading.get_ident():
            yield
            return
        with started.checkpoint_waits.waiting(), paused(self._member.join()):
            yield

    def _commits_epoch(self, started: Started, epoch: int, steps_before: int | None) -> bool:
        """The end of a diverged epoch is not committed, so that a repaired script trains that epoch.

        `steps_before` is the count of steps at its start, or None if a restart has continued it.
        """
        verdicts = [observer.end_epoch(epoch) for observer in started.observers]
        has_failed = any(verdicts) and not step_of(self._member.join()).needs_tick
        if self._agreement is None:
            # Other independent workers wait for this commit.
            has_failed &= self._member.size == 1
        elif steps_before == started.progress.at.steps + started.progress.open_steps:
            # All ranks have the same count, so all of them make this collective call.
            has_failed = not self._agreement.on_any_rank(not has_failed)
        return started.committer.may_commit_end() and not has_failed

    def _new_loop(self, started: Started, source: Source) -> Loop | None:
        """None if an earlier start has finished it."""
        is_in_epoch = self._next is not None
        progress, place = started.progress, self._next or (self._outer, 0, 0)
        if is_in_epoch:
            self._next = (*place[:2], place[2] + 1)
        else:
            self._outer += 1
        self._watchdog.beat()
        if self._skips(started, source.data, place):
            return None
        if not is_in_epoch:
            progress.begin_outer()
            progress.values.begin_outer()
        measured = None if self._agreement is None else pace.of(self._member.worker)
        loop = Loop(progress, started.loaders, measured, self._watchdog, source, place, is_in_epoch, self._is_manual)
        self._loop = loop
        if self._is_manual:
            self._manual = ManualChecks(loop, self._member.name, started.committer)
        self._is_cut = False
        return loop

    def _begin(self, started: Started, loop: Loop) -> None:
        """A restart arrives here at the latest: before a new loop, or inside `Loop.start` for one that it continues."""
        progress = started.progress
        worker = self._member.join()
        for observer in started.observers:
            observer.begin_loop(loop)
        progress.values.begin_loop(loop)
        # A failed commit ends the run.
        step_of(worker).pull_ahead = ahead.pull_ahead
        self._watchdog.note_loop(is_open=True)
        is_resumed = progress.target == loop.place and progress.at.moment == INSIDE
        if not is_resumed or loop.is_leased:
            progress.arrive()
            started.marks.before_loop(loop.place[2])
            started.committer.commit(loop.place, BEFORE)
        progress.values.start_loop(loop, is_resumed)
        loop.start(worker, is_resumed)
        if self._agreement is not None:
            self._agreement.begin_loop()

    def _end(self, loop: Loop, may_commit: bool = True) -> None:
        """Follows the commit of the last batch. Without `may_commit`, code after the loop may have run already."""
        committer = self._loaded().committer
        loop.finish_pipeline()
        self._close(loop, loop.is_exhausted)
        have_all_ended = self._agreement is None or self._agreement.end_loop(loop.is_exhausted)
        is_last = may_commit and loop.is_exhausted and have_all_ended and not loop.is_in_epoch and loop.has_trained
        self._commit_end(loop, AFTER if loop.is_exhausted else BROKEN, is_last and committer.may_commit_end())

    def _cut(self, loop: Loop, is_forced: bool = False) -> None:
        """Ends the loop before its data, in one commit with its last step."""
        self._close(loop, is_exhausted=False)
        self._commit_end(loop, BROKEN, is_forced)
        if self._loaded().overlaps:
            step_of(self._member.join()).drain()
        self._member.cluster._deferred.write_rates()
        if self._agreement is not None:
            self._agreement.end_loop(is_exhausted=False)

    def _close(self, loop: Loop, is_exhausted: bool) -> None:
        for observer in self._loaded().observers:
            observer.end_loop(loop)
        loop.progress.values.end_loop(loop)
        loop.close(is_exhausted)

    def _commit_end(self, loop: Loop, moment: str, is_forced: bool) -> None:
        committer = self._loaded().committer
        committer.commit(loop.place, moment, is_forced)
        if not (loop.is_in_epoch or committer.has_just_committed):
            committer.note_uncommitted_end()

    @contextlib.contextmanager
    def _failing(self, loop: Loop) -> Iterator[None]:
        try:
            yield
        except BaseException as error:
            self._fail(loop, error)
            raise

    def _fail(self, loop: Loop, error: BaseException) -> None:
        """A script that catches the error must not go on from a position that is not committed."""
        loop.stop()
        self.error = RuntimeError(f"a loop of this run has failed with {error!r}: start the run again")

    def _skips(self, started: Started, data: Any, place: Place) -> bool:
        """Whether an earlier start has finished this loop."""
        progress = started.progress
        target, at = progress.target, progress.at
        progress.pass_place(place)
        if place == target and at.moment == AFTER:
            has_more = has_grown(data, at.start, self._member.size)
            if started.committer.on_any_rank(has_more):
                at.reopen_loop()
        if target is None or place > target or (place == target and at.moment in (BEFORE, INSIDE)):
            return False
        started.loaders.skip(data, place)
        if place == target:
            if self._next is not None and at.start is not None and not is_prepared(data):
                started.loaders.epochs.set(data, place[1], at.start.get("epochs", {}))
            started.loaders.compare_finished(data, at.start)
            progress.arrive()
            if self._agreement is not None:
                self._agreement.begin_loop()
                self._agreement.end_loop(is_exhausted=at.moment == AFTER)
        elif self._next is not None:
            progress.generators.set(started.marks.after(place[2]))
            progress.repeated.repeat(place[2] + 1, is_outer=False)
            progress.values.skip(place, is_outer=False)
        else:
            progress.skip_outer(place[0])
        return True

    def _break(self, loop: Loop) -> None:
        try:
            self._cut(loop)
        except BaseException as error:
            if self._agreement is not None:
                # The script's next collective may wait before the run can raise this.
                print(f"run {self._member.name!r} has failed at a break: {error!r}", file=sys.stderr, flush=True)
            # Python ignores the errors of a generator that it closes.
            self.error = error
