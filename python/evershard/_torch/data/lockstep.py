"""Finds the ranks whose collectives make a worker run every step with them, and checks that its job allows that."""

from __future__ import annotations

import gc
import weakref
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.modules.module import register_module_module_registration_hook
from torch.nn.parallel import DistributedDataParallel

from evershard._data import leased_batches
from evershard._data.open_step import Leased, Pass, open_step_of
from evershard._torch.compat import private
from evershard._torch.grad import empty_steps
from evershard._torch.layers import find_members
from evershard._torch.optim import Optimizer, current_optimizers
from evershard._torch.ranks import SkippedPasses, device_for, gather, world_size
from evershard.errors import InvalidArgument
from evershard.job import Worker, step_of

#: In the order of their creation, which is the same on all ranks.
_models: weakref.WeakKeyDictionary[DistributedDataParallel, None] = weakref.WeakKeyDictionary()


def install() -> None:
    """Makes leased data follow DDP."""
    register_module_module_registration_hook(_remember)
    leased_batches.find_ranks = Lockstep


def _remember(parent: nn.Module, name: str, child: nn.Module | None) -> None:
    """DDP's constructor registers the module that it wraps."""
    if isinstance(parent, DistributedDataParallel) and name == "module":
        _models[parent] = None


@private.eager
def _before_forward(model: DistributedDataParallel, inputs: tuple) -> None:
    """DDP can wait for the other ranks already here, to broadcast its buffers or rebuild its buckets."""
    if torch.is_grad_enabled():
        empty_steps.begin_pass(Pass.FORWARD)


class Lockstep:
    """The `Ranks` of one loop over leased data."""

    def __init__(self, worker: Worker):
        # A forgotten worker must end its lease without waiting for the garbage collector.
        self._worker = weakref.proxy(worker)
        self._group, self._device = _find_group(worker)
        self.count = 1 if self._group is None else dist.get_world_size(self._group)
        self._check(_sharing(worker))
        self._skipped = SkippedPasses(self._group, worker.job.name) if self.count > 1 else None
        for model in _models:
            if self.count > 1 and model.process_group is self._group:
                weakref.finalize(self, model.register_forward_pre_hook(_before_forward).remove)
        empty_steps.guard(open_step_of(step_of(worker)))
        #: The step that was ticked last, the backward passes until then, and whether one was its own.
        self._ticked: tuple[Leased | None, int, bool] = (None, empty_steps.passes(), False)

    def gather(self, numbers: list[int]) -> list[list[int]]:
        gathered = gather(np.array(numbers, np.int64), self._group, device_for(self._group, self._device))
        return [one.tolist() for one in gathered]

    def share(self, value: Any, rank: int) -> Any:
        values, group = [value], self._group
        source = rank if group is dist.group.WORLD else dist.get_global_rank(group, rank)
        dist.broadcast_object_list(values, source, group, device_for(group, self._device))
        return values[0]

    def has_pushed(self) -> bool:
        optimizers = _sharing(self._worker)
        self._check(optimizers)
        return any(one.last_job_step == (self._worker, step_of(self._worker).open_clock) for one in optimizers)

    def begin_pass(self, step: int, begun: Pass) -> None:
        if self._skipped is not None:
            self._skipped.begin(step, begun)

    def check_tick(self, step: int, leased: Leased) -> None:
        last, passes, was_trained = self._ticked
        # All ranks skip the backward pass of a step without a batch.
        if leased is not last and (leased.samples or leased.is_padded):
            is_trained = empty_steps.passes() != passes
            if self._skipped is not None and not is_trained:
                self._skipped.skip(step)
                if was_trained and not leased.samples and not self._skipped.have_all_skipped():
                    raise RuntimeError(
                        "this rank skipped its empty batch, but the other ranks wait for its gradients: run the "
                        "forward and backward pass and step() on every batch"
                    )
            self._ticked = (leased, empty_steps.passes(), is_trained)

    def _check(self, sharing: list[Optimizer]) -> None:
        job, step = self._worker.job, step_of(self._worker)
        if self.count == 1:
            if sharing:
                raise RuntimeError(
                    "the loop over leased data began without the Optimizer that averages over the ranks: create it "
                    "first, with worker="
                )
        elif not step.is_summed or job.workers != self.count:
            raise InvalidArgument(
                f"leased data under DDP needs one worker for each of the {self.count} ranks, in a job with "
                f"staleness=0 that sums or averages its steps, but got {job!r}: use job_from_environment()"
            )
        elif sharing and step.on_dead_worker == "continue":
            raise InvalidArgument(
                f"job {job.name!r} would end a step without a dead rank, whose samples are in the other ranks' "
                "gradients: with leased data under DDP, create the job with on_dead_worker='wait'"
            )


def _sharing(worker: Worker) -> list[Optimizer]:
    """The optimizers through which one rank pushes the gradients of another."""
    ranks = [(one, one.table_ranks()) for one in current_optimizers(step_of(worker).holders)]
    return [one for one, found in ranks if found is not None and dist.get_world_size(found.group) > 1]


def _find_group(worker: Worker) -> tuple[Any, torch.device]:
    if world_size() <= 1:
        return None, torch.device("cpu")
    if _models and not _sharing(worker):
        # A discarded model must not count on the ranks that have not collected it yet.
        gc.collect()
    models = [(model, find_members(model)) for model in _models]
    for member in (member for _, members in models for member in members):
        if member.table_optimizer is not None and member.worker is worker:
            step_of(worker).holders.add(member.table_optimizer)
    for optimizer in _sharing(worker):
        return optimizer.table_ranks().group, optimizer.table_weights[0].handle.like.device  # type: ignore[union-attr]
    for model, members in models:
        workers = {member.worker for member in members} - {None}
        # Nothing ties local layers to a worker, so a model in training whose ranks fit the job is taken to be its own.
        fits = step_of(worker).is_summed and worker.job.workers == dist.get_world_size(model.process_group)
        if worker in workers or (not workers and model.training and fits):
            return model.process_group, model.device
    return None, torch.device("cpu")
