"""A run's position as a part of its local state, and the way of a restarted script back to that position."""

from __future__ import annotations

import copy
import sys
import threading
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch

from evershard._local_state import module_states, placement
from evershard._run.loaders.generators import Generators
from evershard._run.loop.repeated_code import RepeatedCode
from evershard._run.loop.script_changes import ScriptChanges
from evershard._run.loop.script_values import ScriptValues
from evershard._run.stored import counters
from evershard._run.stored.cursor import Cursor
from evershard._run.stored.position import BROKEN, EPOCH_START, Draws, Place, Position
from evershard._torch.compat import private
from evershard._torch.layers import DenseParameters, only_local
from evershard._torch.optim import Optimizer, own_state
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
    """An object for ``resume``. Its state is a stored format: `at`, the generators, the script's changes and values."""

    values: ScriptValues
    #: From `hold` on.
    repeated: RepeatedCode

    def __init__(
        self,
        at: Position,
        worker: Worker,
        steps: OpenSteps,
        objects: Sequence[Any],
        generators: Generators,
        changes: ScriptChanges,
        after_step: Sequence[tuple[Callable[[], object], int]],
        is_driven: bool,
    ):
        self.changes = changes
        self._worker, self._objects, self.generators = worker, objects, generators
        self._steps, self._optimizer = steps, steps.optimizer
        self.at = at
        #: Each function with its interval in steps.
        self._after_step = after_step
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
        self.has_put_back = False
        #: Until then: the loaded states, on the host.
        self._loaded: list[Any] = []
        self._places = placement.Placement()
        self._saved_generators: Draws = {}
        self._saved_changes: dict[str, Any] | None = None
        #: Whether the last commit was that of a ``break``.
        self.has_saved_break = False
        self._left_off: Draws = {}
        self._on_arrival: list[Callable[[], None]] = []

    @property
    def has_open_step(self) -> bool:
        """Whether the layers may have a step that the tables lack."""
        is_training = self._steps.count() or self._optimizer.has_unpushed_gradients
        step = step_of(self._worker)
        is_ahead = step.resident is not None and step.resident.is_ahead
        return bool(is_training or self.is_committing or is_ahead or not step.queue.is_idle)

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

    def state_dict(self) -> dict[str, Any]:
        generators = {"generators": self.generators.get(), "drawn": self.generators.drawn}
        script = {"extras": self.changes.state_dict(), "script": self.values.state_dict()}
        return {**self.at.state_dict(), **generators, **script}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.generators.load_drawn(state.pop("drawn"))
        self._saved_generators, changes = state.pop("generators"), state.pop("extras", None)
        self.values.load_state_dict(state.pop("script", {}))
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
        if end.place[:2] != at.place[:2]:
            at.before_inner = counters.EMPTY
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
        self.repeated = RepeatedCode(self.at, self._steps.count)
        if self.target is not None:
            self.repeated.repeat(0, is_outer=True)
            with only_local():
                self._loaded = [self._places.copy_to_host(_state_of(one)) for one in self._objects]
            for optimizer in self.changes.optimizers if self.at.steps else ():
                private.mark_stepped(optimizer)

    def restore_value(self, data: Any) -> None:
        """Data in ``run.state`` needs its saved order before it is read again, and the script may have shuffled it."""
        if self._saved_changes is not None and self.changes.has_value(data):
            self.changes.load_state_dict(copy.deepcopy(self._places.for_loading(None, self._saved_changes)))

    def call_on_arrival(self, function: Callable[[], None]) -> None:
        """At once, if there is no target."""
        if self.target is None:
            function()
        else:
            self._on_arrival.append(function)

    def arrive(self) -> None:
        """Undoes what the script has done since the load, and finishes the last step."""
        if self.target is not None:
            if step_of(self._worker).needs_tick:
                raise RuntimeError("a restart has repeated a step outside the run's loops: train inside run.batches()")
            # A step() that ends the accumulation of a skipped loop had no gradients.
            self._optimizer.last_job_step = None
            self._steps.clear()
            if not self.has_put_back:
                self._put_back()
            self.repeated.begin()
            self.gap = None
            self._left_off = self._saved_generators
            self.generators.set(self._left_off)
            self.target, self._loaded, self._saved_changes, self._places = None, [], None, placement.Placement()
        while self._on_arrival:
            self._on_arrival.pop()()
        self.call_after_step()

    def begin_outer(self) -> None:
        if self.target is None:
            self.at.begin_outer(self._left_off)

    def end_outer(self, generators: Draws) -> None:
        self._left_off = generators
        self.repeated.begin()

    def skip_outer(self, outer: int) -> None:
        """The code after the last skipped loop may draw the data of the next one."""
        self.repeated.repeat(outer + 1, is_outer=True)
        self.values.skip((outer, 0, 0), is_outer=True)
        self.pass_place((outer, sys.maxsize, 0))
        if self.target is not None and outer + 1 == self.target[0]:
            self.generators.set(self.at.between)

    def has_call_at_commit(self) -> bool:
        """Whether a function of `Run.after_step` is due once the open steps are counted."""
        steps = self.at.steps
        return any((steps + self.open_steps) // every > steps // every for _, every in self._after_step)

    def call_after_step(self) -> None:
        """Calls the functions of `Run.after_step` that are due for the last commit, once the tables have its step."""
        steps = self.at.steps
        before = steps - self.at.take_awaiting_steps()
        due = [function for function, every in self._after_step if steps // every > before // every]
        if due:
            step = step_of(self._worker)
            with Span(WAIT_FOR_AFTER_STEP if step.queue.is_committing else OTHER):
                step.drain()
            with Span(None):
                for function in due:
                    function()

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
        self.values.put_back()
        self._older, self.has_put_back = None, True


def _state_of(one: Any) -> Any:
    if isinstance(one, torch.nn.Module):
        return module_states.plain(one.state_dict())
    return own_state.save(one) if isinstance(one, torch.optim.Optimizer) else one.state_dict()
