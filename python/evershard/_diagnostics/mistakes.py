"""Refuses a loop whose restart would be wrong, in a run or under `resume`.

Each error follows from a fact, and precedes the push that would do harm.
"""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from typing import Any

import torch
from torch import nn

from evershard._local_state.objects import is_transparent
from evershard._step.hooks import Hook, Slot
from evershard._torch.grad import Member, Remote, SparseRows
from evershard._torch.layers import find_members, restarts
from evershard._torch.optim import Optimizer, current_optimizers, schedulers
from evershard.job import Worker, step_of


def watch(worker: Worker, objects: Sequence[Any], is_run: bool = False) -> None:
    """Follows the load of the objects' state."""
    checks = Checks(worker, objects, is_run)
    step_of(worker).hooks.add(Slot.CHECKS, checks)
    if step_of(worker).first_clock or worker.epoch > 1:
        # They belong to an interrupted step, which is repeated.
        for parameter in checks.parameters:
            parameter.grad = None
    checks.check_tables()


class Checks(Hook):
    """Watches one worker and the optimizers of its kept objects."""

    def __init__(self, worker: Worker, objects: Sequence[Any], is_run: bool):
        self._step, self._job = weakref.proxy(step_of(worker)), worker.job.name
        self._objects, self._is_run = objects, is_run
        modules = [one for one in objects if isinstance(one, nn.Module)]
        self.parameters = {one for module in modules for one in module.parameters() if not isinstance(one, Remote)}
        members = [member for module in modules for member in find_members(module)]
        members += [member for one in objects if isinstance(one, Optimizer) for member in one.table_members]
        self._members = list(dict.fromkeys(members))
        self._optimizers: list[Optimizer] = []
        self._find_optimizers()
        #: The schedulers that existed before the load, and so should have their state. A run keeps them itself.
        self._schedulers = {one: weakref.WeakSet(one.attached_schedulers()) for one in self._optimizers if not is_run}
        #: The optimizers that had gradients at the last tick, and those that have added to such gradients.
        self._had_gradients: set[Optimizer] = set()
        self._carries: set[Optimizer] = set()
        self._ticks = 0
        self._pushes = 0

    def check_tables(self) -> None:
        # The steps are those of the loaded state.
        trained = [one for one in self._members if any(handle.steps for _, handle in one.cluster_weights())]
        if self._step.first_clock and trained and all(map(_is_new, trained)):
            names = sorted({table.name for one in trained for table, _ in one.cluster_weights()})
            remedy = "" if self._is_run else " and pass if_exists='resume'"
            raise RuntimeError(
                f"job {self._job!r} continues at clock {self._step.first_clock} with its trained local state, but the "
                f"tables {names} are new: keep their name{remedy}, or start a job of another name"
            )

    def before_lookup(self) -> None:
        for optimizer, found in self._schedulers.items():
            for scheduler in found:
                kind = type(scheduler).__name__
                saved = [count for name, count in optimizer.step_history["schedulers"] if name == kind]
                if saved and min(saved) > 0 and getattr(scheduler, "last_epoch", None) == 0:
                    raise RuntimeError(
                        f"the {kind} had taken {min(saved)} steps before job {self._job!r} restarted, and now starts "
                        "again: advance it, and pass it to resume() from the start of a job. To begin a new schedule, "
                        "create it after resume()"
                    )
        self._schedulers = {}

    def before_gradients(self, optimizer: Optimizer) -> None:
        """Precedes the gradients of a backward pass, and their push."""
        if optimizer in self._had_gradients:
            self._had_gradients.remove(optimizer)
            if any(_is_unapplied(weight.handle) for weight in optimizer.table_weights):
                self._carries.add(optimizer)

    def before_pass(self, optimizer: Optimizer) -> None:
        self.before_gradients(optimizer)
        if self._is_run:
            optimizer.first_passes += not any(_is_unapplied(weight.handle) for weight in optimizer.table_weights)

    def after_zero_grad(self, optimizer: Optimizer) -> None:
        self._carries.discard(optimizer)

    def before_push(self, optimizer: Optimizer, worker: Any) -> None:
        self.before_gradients(optimizer)
        if optimizer in self._carries:
            remedy = "call step() last in a batch" if self._is_run else "call worker.tick() only after step()"
            raise RuntimeError(
                f"step() would push gradients of an earlier step of the job, which a restart would lose: {remedy}"
            )
        if worker is None and self._step.is_summed:
            raise RuntimeError(
                f"the Optimizer would push outside job {self._job!r}, so a restart could apply a step twice: "
                "create it with Optimizer(model, worker)"
            )
        self._pushes += 1
        if not self._is_run and self._pushes & (self._pushes - 1) == 0:
            self._check_objects()

    def after_tick(self, clock: int | None) -> None:
        self._ticks += 1
        if self._ticks & (self._ticks - 1) == 0:
            self._find_optimizers()
        self._had_gradients = {one for one in self._optimizers if one.has_unpushed_gradients}

    def check_leave(self) -> None:
        if self._step.needs_tick and not self._step.is_summed:
            raise RuntimeError(
                f"the worker would leave job {self._job!r} without a tick after its last pushes, so the kept state "
                "would lack steps that the tables have: call worker.tick() first"
            )

    def on_leave(self, has_left: bool) -> None:
        for optimizer in self._optimizers:
            if optimizer.loop_checks is self:
                optimizer.loop_checks = None

    def _find_optimizers(self) -> None:
        found = [*(member.table_optimizer for member in self._members), *self._step.holders]
        self._optimizers = current_optimizers(found)
        for optimizer in self._optimizers:
            optimizer.loop_checks = self

    def _check_objects(self) -> None:
        """An object of the program's own class may hold anything, and then nothing is known to be missing."""
        if not all(map(is_transparent, self._objects)):
            return
        given = {id(one) for one in self._objects}
        for optimizer in (one for one in self._optimizers if one.step_history["steps"]):
            local, missing = optimizer.local_optimizer, []
            trained = [] if local is None else [one for group in local.param_groups for one in group["params"]]
            if any(one.requires_grad and one not in self.parameters for one in trained):
                missing.append("the model's local parameters")
            if id(optimizer) not in given:
                slots = (slot for state in optimizer.state.values() for slot in state.values())
                if id(local) not in given and any(isinstance(slot, torch.Tensor) for slot in slots):
                    missing.append("the state of the local optimizer")
                if any(id(one) in given for one in schedulers.of(optimizer)):
                    missing.append("the scheduled learning rates")
            if missing:
                raise RuntimeError(
                    f"a restart of job {self._job!r} would lose {' and '.join(missing)}: pass the model and the "
                    "evershard.torch.Optimizer to resume()"
                )


def _is_new(member: Member) -> bool:
    """A table with rules can be empty although it was trained."""
    rules = getattr(member, "dynamic_rows", None)
    return member.rows_begin_with == restarts.NEW_ROWS and not (rules and (rules.admission or rules.eviction))


def _is_unapplied(handle: Any) -> bool:
    gradient = handle.stored_gradient
    if gradient is None or handle.is_applied:
        return False
    return gradient.may_have_values() if isinstance(gradient, SparseRows) else bool(gradient.any())
