"""Where a run is in its script, and the commits that record this together with its state."""

from __future__ import annotations

import copy
from collections.abc import Callable, Sequence
from typing import Any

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

    def __init__(self, worker: Worker, steps: OpenSteps, objects: Sequence[Any], generators: Generators):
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
            # The generators where the epoch, and each of its loops so far, left off.
            "marks": {},
            # The same for the outermost loop before this one.
            "between": {},
            "leased_epochs": 0,
            "carried": {},
        }
        self.after_step: list[Callable[[], Any]] = []
        #: After a restart, until the script arrives there: where the state was saved.
        self.target: Place | None = None
        self._loaded: list[Any] = []
        #: Whether the last commit was that of a ``break``.
        self.has_saved_break = False
        self._left_off: dict[int, Any] = {}

    def state_dict(self) -> dict[str, Any]:
        return {**self.at, "generators": self.generators.get(), "drawn": self.generators.drawn}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if not isinstance(state, dict) or state.get("version") != self.at["version"]:
            raise ValueError(
                f"job {self._worker.job.name!r} was not trained by this version of Run: use another name, or fresh=True"
            )
        self.generators.load_drawn(state.pop("drawn"))
        self.at, self.target, self.has_saved_break = state, state["place"], state["moment"] == BROKEN

    def hold(self) -> None:
        """Follows the load. Copies the state, because the script may change it on its way to the target."""
        if self.target is not None:
            with only_local():
                self._loaded = [copy.deepcopy(one.state_dict()) for one in self._objects]
            if self.at["steps"]:
                private.mark_stepped(self._optimizer)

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
            self.at.update(steps=self.at["steps"] + steps, is_owed=steps > 0)
            self._steps.clear()
            self._worker.tick()
            self.has_saved_break = self.at["moment"] == BROKEN
            self._finish_step()

    def _finish_step(self) -> None:
        is_owed, self.at["is_owed"] = self.at["is_owed"], False
        if is_owed and self.after_step:
            step_of(self._worker).drain()
            for function in self.after_step:
                function()
