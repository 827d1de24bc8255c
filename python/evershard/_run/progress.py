"""Where a run is in its script, and the commits that record this together with its state."""

from __future__ import annotations

import copy
from collections.abc import Callable, Sequence
from typing import Any

from evershard._run.extras import Extras
from evershard._run.generators import Generators
from evershard._torch.compat import private
from evershard._torch.layers import DenseParameters, only_local
from evershard._torch.optim import Optimizer
from evershard.job import Worker, step_of

#: The number of the outermost loop, the epoch, and the number of the loop in that epoch, or -1 before the first.
Place = tuple[int, int, int]
#: When a state was saved: before its place, after one of its steps, at a ``break``, or at the end of its data.
BEFORE, INSIDE, BROKEN, AFTER = "before", "inside", "broken", "after"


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


class Progress:
    """An object for ``resume``. `at` is its state, and a stored format."""

    def __init__(
        self, worker: Worker, steps: OpenSteps, objects: Sequence[Any], generators: Generators, extras: Extras
    ):
        self.extras = extras
        self._worker, self._objects, self.generators = worker, objects, generators
        self._steps, self._optimizer = steps, steps.optimizer
        self.at: dict[str, Any] = {
            "version": 1,
            "place": (0, 0, -1),
            "moment": BEFORE,
            "steps": 0,
            # Whether the functions of `after_step` have yet to run for the last step.
            "is_owed": False,
            # The loop's batches so far, its start, and the state of its loader.
            "batches": 0,
            "start": None,
            "loader": None,
            # The generators where the epoch, and its loops so far, left off. See marks.py.
            "marks": {},
            # The same for the outermost loop before this one.
            "between": {},
            "leased_epochs": 0,
            "carried": {},
            # Release 0.4.0 lacks the following entries, and passes them on unread. The first two are JSON.
            "stages": "[null]",
            "settings": "{}",
            # The positions of the schedulers among the objects.
            "schedulers": [],
            # The start of the workers that has made the last commit.
            "committer": "",
            # See epoch_data.py and divergence.py.
            "samples": {},
            "own_layers": [],
        }
        self.after_step: list[Callable[[], Any]] = []
        #: These are told whether the optimizer has stepped.
        self.before_commit: list[Callable[[bool], None]] = []
        self.after_commit: list[Callable[[], None]] = []
        #: Identifies this start of the workers.
        self.token = ""
        self.is_committing = False
        #: After a restart, until the script arrives there: where the state was saved.
        self.target: Place | None = None
        self._loaded: list[Any] = []
        #: Whether the last commit was that of a ``break``.
        self.has_saved_break = False
        self._left_off: dict[int, Any] = {}

    @property
    def has_open_step(self) -> bool:
        """Whether the layers may have a step that the tables lack."""
        is_training = self._steps.count() or self._optimizer.has_unpushed_gradients
        return bool(is_training or self.is_committing or step_of(self._worker).queue.thread)

    @property
    def held_model(self) -> Any:
        """The model's state at the target."""
        return self._loaded[0]

    def position(self) -> str:
        at = self.at
        text = f"step {at['steps']}" + (f", epoch {at['place'][1]}" if -1 in at["marks"] or at["place"][1] else "")
        if at["moment"] == BEFORE:
            return text
        length = (at["start"] or {}).get("length")
        return f"{text}, after batch {at['batches']}" + (f" of {length}" if length else "")

    def state_dict(self) -> dict[str, Any]:
        generators = {"generators": self.generators.get(), "drawn": self.generators.drawn}
        return {**self.at, **generators, "extras": self.extras.state_dict()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.generators.load_drawn(state.pop("drawn"))
        self.at.update(state)
        self.target, self.has_saved_break = state["place"], state["moment"] == BROKEN
        if "extras" in state:
            self.extras.load_state_dict(copy.deepcopy(state["extras"]))

    def hold(self) -> None:
        """Follows the load. Copies the state, because the script may change it on its way to the target."""
        if self.target is not None:
            with only_local():
                self._loaded = [copy.deepcopy(one.state_dict()) for one in self._objects]
            for optimizer in self.extras.optimizers if self.at["steps"] else ():
                private.mark_stepped(optimizer)

    def arrive(self) -> None:
        """Undoes what the script has done since the load, and finishes the last step."""
        if self.target is not None:
            if step_of(self._worker).needs_tick:
                raise RuntimeError("a restart has repeated a step outside the run's loops: train inside run.batches()")
            # A step() that ends the accumulation of a skipped loop had no gradients.
            self._optimizer.last_job_step = None
            self._steps.clear()
            # These buffers are pulled from the cluster, and a change to them would be pushed.
            dense = [one for one in self._optimizer.table_members if isinstance(one, DenseParameters)]
            pulled = [(buffer, buffer.clone()) for one in dense for buffer in one.module.buffers()]
            with only_local():
                for one, state in zip(self._objects, self._loaded):
                    one.load_state_dict(state)
            for buffer, values in pulled:
                buffer.copy_(values)
            if "extras" in self.at:
                self.extras.load_state_dict(self.at.pop("extras"))
            self.extras.arrive()
            self._left_off = self.at.pop("generators")
            self.generators.set(self._left_off)
            self.target, self._loaded = None, []
        self._finish_step()

    def begin_outer(self) -> None:
        if self.target is None:
            self.at["between"] = self._left_off

    def end_outer(self) -> None:
        self._left_off = self.generators.get()

    def skip_outer(self, outer: int) -> None:
        """The code after the last skipped loop may draw the data of the next one."""
        if self.target is not None and outer + 1 == self.target[0]:
            self.generators.set(self.at["between"])

    def commit(self, place: Place | None, moment: str, is_forced: bool = False) -> None:
        """Ends the worker's step at this moment of the script, if the optimizer has stepped or `is_forced`."""
        if self.target is not None:
            return
        steps = self._steps.count()
        self.at.update(place=place or self.at["place"], moment=moment)
        if moment == BEFORE:
            self.at.update(start=None, loader=None)
        if steps or is_forced:
            if self._optimizer.is_half_stepped:
                raise RuntimeError("step() was interrupted between the tables and the layers: start the run again")
            for check in self.before_commit:
                check(steps > 0)
            self.is_committing = True
            self.at.update(steps=self.at["steps"] + steps, is_owed=steps > 0, committer=self.token)
            self._steps.clear()
            self._worker.tick()
            self.is_committing = False
            for function in self.after_commit:
                function()
            self.has_saved_break = self.at["moment"] == BROKEN
            self._finish_step()

    def _finish_step(self) -> None:
        is_owed, self.at["is_owed"] = self.at["is_owed"], False
        if is_owed and self.after_step:
            step_of(self._worker).drain()
            for function in self.after_step:
                function()
