"""Commits a run's position together with its state, and puts both in place after a restart."""

from __future__ import annotations

import copy
import sys
import threading
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch

from evershard._local_state import placement
from evershard._run.loaders.generators import Generators
from evershard._run.loop import gradients
from evershard._run.loop.script_changes import ScriptChanges
from evershard._run.stored.cursor import Cursor, cursor_of
from evershard._run.stored.position import BROKEN, EPOCH_START, Draws, Place, Position
from evershard._torch.compat import private
from evershard._torch.layers import DenseParameters, only_local
from evershard._torch.optim import Optimizer, own_state
from evershard._torch.tables import rules
from evershard.job import Worker, step_of
from evershard.timing import OTHER, WAIT_FOR_AFTER_STEP, Span


class OpenSteps:
    """The optimizer's steps since the last commit."""

    def __init__(self, optimizer: Optimizer, is_summed: bool):
        self.optimizer, self._is_summed = optimizer, is_summed
        self._stamp = optimizer.push_stamp

    def count(self) -> int:
        # Without ranks, each step adds 1 to the stamp.
        return int(self.optimizer.awaits_tick()) if self._is_summed else self.optimizer.push_stamp - self._stamp

    def clear(self) -> None:
        self._stamp = self.optimizer.push_stamp


class Gap(NamedTuple):
    """The steps that the tables have, and the loaded state lacks. See start/catching_up.py."""

    end: Cursor
    #: How many trained batches follow the loaded state of the loop's loader.
    unread: int = 0


class Progress:
    """An object for ``resume``. Its state is a stored format: `at`, the generators and the script's changes."""

    def __init__(
        self,
        at: Position,
        worker: Worker,
        steps: OpenSteps,
        objects: Sequence[Any],
        generators: Generators,
        changes: ScriptChanges,
        is_driven: bool,
    ):
        self.changes = changes
        self._worker, self._objects, self.generators = worker, objects, generators
        self._steps, self._optimizer = steps, steps.optimizer
        self.at = at
        #: Each function with its interval in steps.
        self.after_step: list[tuple[Callable[[], Any], int]] = []
        #: These run at the end of the run's ``with`` block, after its last commit.
        self.on_finish: list[Callable[[], None]] = []
        #: These get each batch that the script reads, after its index in its loop.
        self.on_batch: list[Callable[[int, Any], None]] = []
        #: The training thread calls this before and after it reads a batch, with whether it may have waited for others.
        self.around_read: Callable[[bool], object] = bool
        #: These are told whether the optimizer has stepped.
        self.before_commit: list[Callable[[bool], None]] = []
        self.after_commit: list[Callable[[], None]] = []
        #: These run at the end of an outermost loop, if no commit has the state of that moment.
        self.on_uncommitted_end: list[Callable[[], None]] = []
        #: Whether the last call of `commit` has made one.
        self.has_committed = False
        #: A collective, for ranks that step together.
        self.on_any_rank: Callable[[bool], bool] = bool
        #: Whether another optimizer than the run's has stepped since the last commit.
        self.has_other_step: Callable[[], bool] = bool
        #: Whether a trainer repeats, after a restart, what it does between a commit and the next batch.
        self.is_driven = is_driven
        #: Identifies this start of the workers.
        self.token = ""
        self.is_committing = False
        #: The thread that trains.
        self.thread = threading.get_ident()
        #: After a restart, until the script arrives there: where the state was saved.
        self.target: Place | None = None
        #: Until then, if the state is older than the target: the steps between, and the place of the state.
        self.gap: Gap | None = None
        self._older: Place | None = None
        self._has_put_back = False
        #: Until then: the loaded states, on the host.
        self._loaded: list[Any] = []
        self._places = placement.Placement()
        self._saved_generators: Draws = {}
        self._saved_changes: dict[str, Any] | None = None
        #: Whether the last commit was that of a ``break``.
        self.has_saved_break = False
        self._left_off: Draws = {}

    @property
    def has_open_step(self) -> bool:
        """Whether the layers may have a step that the tables lack."""
        is_training = self._steps.count() or self._optimizer.has_unpushed_gradients
        return bool(is_training or self.is_committing or step_of(self._worker).queue.thread)

    @property
    def open_steps(self) -> int:
        return self._steps.count()

    @property
    def backward_passes(self) -> int:
        return self._optimizer.table_passes

    @property
    def scheduler_steps(self) -> list[Any]:
        return [getattr(one, "last_epoch", None) for one in self._objects]

    @property
    def held_model(self) -> Any:
        """The model's state at the target."""
        return self._places.for_loading(self._objects[0], self._loaded[0])

    @property
    def may_commit_end(self) -> bool:
        """Whether a tick without a step changes nothing. Otherwise a restart repeats the code since the last step.

        All ranks must ask together.
        """
        tables = [weight.table for weight in self._optimizer.table_weights]
        counts = any(rules.counts_steps(one) or getattr(rules.rule_of(one), "schedule", None) for one in tables)
        if counts or not self._optimizer.has_unpushed_gradients:
            return not counts
        # A script may clear gradients without the optimizer. If another one has used them, the tables lack that step.
        return not self.on_any_rank(self.has_other_step() or not gradients.are_zero(self._optimizer))

    def state_dict(self) -> dict[str, Any]:
        generators = {"generators": self.generators.get(), "drawn": self.generators.drawn}
        return {**self.at.state_dict(), **generators, "extras": self.changes.state_dict()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.generators.load_drawn(state.pop("drawn"))
        self._saved_generators, changes = state.pop("generators"), state.pop("extras", None)
        self.at.load(state)
        self.target, self.has_saved_break = self.at.place, self.at.moment == BROKEN
        if changes is not None:
            self._saved_changes = self._places.copy_to_host(changes)
            self.changes.load_state_dict(changes)

    def skip_to(self, gap: Gap) -> None:
        """Precedes `hold`, and makes the end of the gap the target. The generators continue from the loaded state."""
        at, end, drawn = self.at, gap.end, self._saved_generators
        if end.place[:2] == at.place[:2] and EPOCH_START in at.marks:
            at.marks.setdefault(at.place[2], drawn)
        else:
            at.marks = {} if end.epoch is None else {EPOCH_START: drawn}
        if end.outer != at.place[0]:
            at.begin_outer(drawn)
        self.gap, self._older = gap, at.place if at.start is None else None
        at.move_to(end.place, end.moment)
        self.target, self.has_saved_break = at.place, at.moment == BROKEN
        self._saved_generators = {**drawn, **{key: now for key, _, now in end.items}}

    def pass_place(self, place: Place) -> None:
        """What the script does between an older state and the target is no repetition, so it must last."""
        if self._older is not None and place >= self._older:
            self._put_back()

    def hold(self) -> None:
        """Follows the load. Copies the state, because the script may change it on its way to the target."""
        if self.target is not None:
            with only_local():
                self._loaded = [self._places.copy_to_host(_state_of(one)) for one in self._objects]
            for optimizer in self.changes.optimizers if self.at.steps else ():
                private.mark_stepped(optimizer)

    def restore_value(self, data: Any) -> None:
        """Data in ``run.state`` needs its saved order before it is read again, and the script may have shuffled it."""
        if self._saved_changes is not None and self.changes.has_value(data):
            self.changes.load_state_dict(copy.deepcopy(self._places.for_loading(None, self._saved_changes)))

    def arrive(self) -> None:
        """Undoes what the script has done since the load, and finishes the last step."""
        if self.target is not None:
            if step_of(self._worker).needs_tick:
                raise RuntimeError("a restart has repeated a step outside the run's loops: train inside run.batches()")
            # A step() that ends the accumulation of a skipped loop had no gradients.
            self._optimizer.last_job_step = None
            self._steps.clear()
            if not self._has_put_back:
                self._put_back()
            self.gap = None
            self._left_off = self._saved_generators
            self.generators.set(self._left_off)
            self.target, self._loaded, self._saved_changes, self._places = None, [], None, placement.Placement()
        self._finish_step()

    def begin_outer(self) -> None:
        if self.target is None:
            self.at.begin_outer(self._left_off)

    def end_outer(self, generators: Draws) -> None:
        self._left_off = generators

    def note_uncommitted_end(self) -> None:
        if self.target is None:
            for function in self.on_uncommitted_end:
                function()

    def skip_outer(self, outer: int) -> None:
        """The code after the last skipped loop may draw the data of the next one."""
        self.pass_place((outer, sys.maxsize, 0))
        if self.target is not None and outer + 1 == self.target[0]:
            self.generators.set(self.at.between)

    def commit(self, place: Place | None, moment: str, is_forced: bool = False) -> None:
        """Ends the worker's step at this moment of the script, if the optimizer has stepped or `is_forced`."""
        self.thread = threading.get_ident()
        if self.target is not None:
            return
        steps = self._steps.count()
        self.at.move_to(place or self.at.place, moment)
        self.has_committed = bool(steps or is_forced)
        if self.has_committed:
            if self._optimizer.is_half_stepped:
                raise RuntimeError("step() was interrupted between the tables and the layers: start the run again")
            for check in self.before_commit:
                check(steps > 0)
            self.is_committing = True
            self.at.count_steps(steps, self.token)
            self._steps.clear()
            self._worker.tick(cursor_of(self.at, self.generators.item_counts()).encode())
            self.is_committing = False
            for function in self.after_commit:
                function()
            self.has_saved_break = self.at.moment == BROKEN
            self._finish_step()

    def _put_back(self) -> None:
        # These buffers are pulled from the cluster, and a change to them would be pushed.
        dense = [one for one in self._optimizer.table_members if isinstance(one, DenseParameters)]
        pulled = [(buffer, buffer.clone()) for one in dense for buffer in one.module.buffers()]
        with only_local():
            for one, state in zip(self._objects, self._loaded):
                placement.free_slots(one)
                placement.load(one, self._places.for_loading(one, state))
        for buffer, values in pulled:
            buffer.copy_(values)
        if self._saved_changes is not None:
            self.changes.load_state_dict(self._places.for_loading(None, self._saved_changes))
        self.changes.arrive()
        self._older, self._has_put_back = None, True

    def _finish_step(self) -> None:
        steps, before = self.at.steps, self.at.steps - self.at.take_owed()
        due = [function for function, every in self.after_step if steps // every > before // every]
        if due:
            step = step_of(self._worker)
            with Span(WAIT_FOR_AFTER_STEP if step.queue.is_committing else OTHER):
                step.drain()
            with Span(None):
                for function in due:
                    function()


def _state_of(one: Any) -> Any:
    return own_state.save(one) if isinstance(one, torch.optim.Optimizer) else one.state_dict()
