"""Commits a step: the tables' gradients, the local state and the position become durable together."""

from __future__ import annotations

import dataclasses
import json
import threading
from collections.abc import Sequence
from typing import Protocol

from evershard._run.loop import gradients
from evershard._run.loop.generator_states import GeneratorStates
from evershard._run.loop.loop import Loop
from evershard._run.loop.observer import Observer
from evershard._run.loop.other_optimizers import OtherOptimizers
from evershard._run.loop.progress import OpenSteps, Progress
from evershard._run.ranks.agreement import Agreement
from evershard._run.stored.cursor import cursor_of
from evershard._run.stored.differences import Differences
from evershard._run.stored.membership import Membership
from evershard._run.stored.ownership import Writes
from evershard._run.stored.position import BROKEN, INSIDE, Place
from evershard._torch.device import streams
from evershard._torch.tables import rules
from evershard.job import step_of
from evershard.timing import OTHER, timed


class ScriptLoops(Protocol):
    """`Loops`, for a write to a weight."""

    @property
    def has_open_batch(self) -> bool: ...
    def check_write(self) -> None: ...


class UncommittedWeights(Protocol):
    """Protects the weights that the script changes between two commits. See weights/weights.py."""

    #: From the first loop until the run ends.
    loops: ScriptLoops | None

    def before_tick(self) -> None:
        """The commit has passed its checks."""

    def after_commit(self) -> None:
        """The new commit has them."""

    def store_writes(self) -> None:
        """No step follows the script's last writes to a weight. All ranks call this."""

    def note_ending(self) -> None:
        """An outermost loop has ended, and no commit has the layers of this moment."""


@dataclasses.dataclass(eq=False)
class Committer:
    """Makes all commits of one start."""

    member: Membership
    progress: Progress
    steps: OpenSteps
    #: None unless several ranks step together.
    agreement: Agreement | None
    weights: UncommittedWeights
    marks: GeneratorStates
    writes: Writes
    others: OtherOptimizers
    observers: Sequence[Observer]
    differences: Differences
    #: Whether the last call of `commit` has made one, and whether any call has.
    has_just_committed: bool = False
    has_ever_committed: bool = False
    #: Whether the first call commits even without a step, because the stage changes the model.
    must_commit: bool = False

    @timed(OTHER)
    def commit_batches(self, loop: Loop, count: int) -> None:
        """Moves the position past the oldest open batches, and commits their step if there is one."""
        # The loop's body may have caught the error of a commit, and skipped its batch.
        step_of(self.member.join()).queue.raise_failure()
        for observer in self.observers:
            observer.after_batches(loop, count)
        loop.count(count)
        # The job records each leased batch, also one that the loop has skipped.
        is_forced = loop.is_leased if count else self.may_commit_end() and not loop.is_leased
        self.commit(loop.place, INSIDE, is_forced)

    def commit(self, place: Place | None, moment: str, is_forced: bool = False) -> None:
        """Ends the worker's step at this moment of the script, if the optimizer has stepped or `is_forced`."""
        progress = self.progress
        at = progress.at
        progress.thread = threading.get_ident()
        if progress.target is not None:
            # A restart is still on its way to the stored position.
            return
        steps = self.steps.count()
        at.move_to(place or at.place, moment)
        self.has_just_committed = bool(steps or is_forced or (self.must_commit and not self.has_ever_committed))
        if not self.has_just_committed:
            if moment != INSIDE:
                self.store_span()
                self.weights.store_writes()
            return

        # 1. Check. An error here leaves the cluster at the previous commit.
        streams.join()
        self.differences.raise_if_stopped()
        self._require_whole_step()
        if self.agreement is not None:
            self.agreement.before_commit(steps > 0)
        self.writes.record()
        for observer in self.observers:
            observer.before_commit(steps > 0)

        # 2. Record the script's values, and the position, in the local state and in the job's cursor.
        progress.values.before_commit()
        self.weights.before_tick()
        progress.is_committing = True
        at.count_steps(steps, progress.token)
        self.steps.clear()
        cursor = cursor_of(at, progress.generators.item_counts())

        # 3. Tick. The worker's last hook (_local_state/tracker.py) first compares the ranks' layers, copies the local
        # state and mirrors it. Once all ranks have ticked, the servers apply the step.
        self.member.join().tick(cursor.encode())
        progress.is_committing = False
        if moment != INSIDE:
            self.store_span()

        # 4. Drop what only a restart from the previous commit needed.
        self.weights.after_commit()
        self.marks.after_commit()
        progress.values.after_commit()
        if not self.has_ever_committed:
            self._record_stage()
            self.has_ever_committed = True
        if self.agreement is not None:
            self.agreement.after_commit()
        for observer in self.observers:
            observer.after_commit()
        progress.has_saved_break = at.moment == BROKEN

        # 5. Call the script's functions. A restart from this commit calls them again.
        progress.call_after_step()

    def store_span(self) -> None:
        """Outside its loops, a run with resident rows has nothing that the servers lack."""
        if (step := step_of(self.member.join())).resident is not None:
            step.drain()

    def may_commit_end(self) -> bool:
        """Whether a tick without a step changes nothing. Otherwise a restart repeats the code since the last step.

        All ranks must ask together.
        """
        optimizer = self.steps.optimizer
        tables = [weight.table for weight in optimizer.table_weights]
        if any(rules.counts_steps(table) or getattr(rules.rule_of(table), "schedule", None) for table in tables):
            return False
        if not optimizer.has_unpushed_gradients:
            return True
        # A script may clear gradients without the optimizer. If another one has used them, the tables lack that step.
        return not self.on_any_rank(self.others.has_stepped() or not gradients.are_zero(optimizer))

    def on_any_rank(self, value: bool) -> bool:
        """A collective, if several ranks step together."""
        return value if self.agreement is None else self.agreement.on_any_rank(value)

    def note_uncommitted_end(self) -> None:
        """An outermost loop has ended without a commit."""
        if self.progress.target is None:
            self.weights.note_ending()

    def _require_whole_step(self) -> None:
        if self.steps.optimizer.is_half_stepped:
            raise RuntimeError("step() was interrupted between the tables and the layers: start the run again")
        if self.member.is_alone:
            raise RuntimeError(
                f"run {self.member.name!r} has more to train, but only rank {self.member.rank} has started: start all "
                "ranks, with a new launch_id="
            )

    def _record_stage(self) -> None:
        stages = json.loads(self.progress.at.stages)
        if self.member.stage is not None:
            self.member.describe({"stage": self.member.stage, "stages": stages})
