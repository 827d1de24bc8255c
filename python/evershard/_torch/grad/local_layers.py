"""Raises when a worker or a reader uses a job's trained tables with local parameters that have started afresh."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from evershard._step.hooks import Slot
from evershard._torch.compat import private
from evershard._torch.grad import local_optimizers
from evershard._torch.grad.remote import Remote
from evershard._torch.ranks import world_size
from evershard.job import step_of

#: By id, the parameters that were loaded since `convert`, or that an earlier worker has trained.
_continued: weakref.WeakValueDictionary[int, torch.Tensor] = weakref.WeakValueDictionary()
_checked: weakref.WeakSet[Any] = weakref.WeakSet()
listeners: weakref.WeakSet[Listener] = weakref.WeakSet()


class Listener:
    """Is told of the ``load_state_dict()`` of any module."""

    def before_load(self, module: nn.Module, state: Any) -> None:
        """Raises to refuse it."""

    def after_load(self, loaded: set[int]) -> None:
        """Gets the ids of the module's parameters."""


def record_load(parameters: Iterable[torch.Tensor]) -> None:
    _continued.update({id(one): one for one in parameters})


def has_loaded(parameters: Iterable[torch.Tensor]) -> bool:
    return any(id(one) in _continued for one in parameters)


def before_load(module: nn.Module, state: Any) -> None:
    for listener in list(listeners):
        listener.before_load(module, state)


def after_load(module: nn.Module) -> None:
    parameters = list(module.parameters())
    record_load(parameters)
    for listener in list(listeners):
        listener.after_load(set(map(id, parameters)))


def reader_check(model: nn.Module, name: str) -> Callable[[], None]:
    """For a model that opens the tables of a job with local state. The result raises unless it has loaded layers."""
    local = [one for one in model.parameters() if not isinstance(one, (Remote, nn.UninitializedParameter))]
    local = [] if has_loaded(local) or any(one.is_inference() for one in local) else local
    reference, versions = weakref.ref(model), {id(one): private.version_of(one) for one in local}

    def check() -> None:
        if versions and (module := reference()) is not None:
            found = [private.version_of(one) == versions[id(one)] for one in module.parameters() if id(one) in versions]
            if len(found) == len(versions) and all(found):
                raise RuntimeError(
                    f"convert() has opened the trained tables of {name!r}, but the model's other layers are untrained: "
                    "read a Run with evershard.torch.load(cluster, name, model), or call load_state_dict() of those "
                    "layers. To use new layers on purpose, call reset_parameters() of one after convert()"
                )
            versions.clear()

    return check


def forget_loads(model: nn.Module) -> None:
    """What a model loads before it is converted are pretrained weights, and not the job's."""
    for one in model.parameters():
        _continued.pop(id(one), None)


def before_lookup(worker: Any) -> None:
    """Precedes the first lookup with gradients of each step."""
    step = step_of(worker)
    step.before_lookup()
    if worker in _checked:
        return
    _checked.add(worker)
    groups = local_optimizers.parameters()
    fresh = [one for group in groups if not has_loaded(group) for one in group]
    record_load(fresh)
    # The first rank may have loaded for all.
    if step.first_clock and not step.hooks.get(Slot.STATE) and not (world_size() and dist.get_rank()):
        _refuse_gradients(weakref.ref(worker), fresh)


def _lacks_state(worker: Any) -> bool:
    step = step_of(worker)
    return not (step.has_left or step.is_abandoned or step.hooks.get(Slot.STATE))


def _refuse_gradients(reference: weakref.ref[Any], parameters: list[torch.Tensor]) -> None:
    """Only a gradient shows that a parameter is part of the worker's model."""

    def check(_: torch.Tensor) -> None:
        worker = reference()
        if worker is not None and _lacks_state(worker):
            raise RuntimeError(
                f"job {worker.job.name!r} continues at clock {step_of(worker).first_clock}, but its local parameters "
                "start afresh: call evershard.torch.resume(worker, model, optimizer) before the first step of every "
                "run, or call their load_state_dict()"
            )
        while hooks:
            hooks.pop().remove()

    trained = (one for one in parameters if one.requires_grad and not isinstance(one, nn.UninitializedParameter))
    hooks = [one.register_hook(check) for one in trained]
