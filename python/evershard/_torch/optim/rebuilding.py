"""Lets a trainer restart an `Optimizer` as it would PyTorch's: ``type(optimizer)(params, **first_group)``.

Inside a run, `restart_in_place` has that effect on the existing object.
"""

from __future__ import annotations

import functools
import inspect
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import torch

from evershard._torch.grad import Handle, local_optimizers
from evershard._torch.optim import own_state

_NOT_OPTIONS = ("params", "param_names", "initial_lr")
_ADVICE = (
    "Optimizer takes the model itself: call Optimizer(model, local=optimizer). A trainer can rebuild an existing one "
    "from its class only with the same parameters and the options of its first group, but {}"
)


def accepts_parameters(init: Callable[..., None]) -> Callable[..., None]:
    """Decorates the constructor. Given parameters, it repeats that of the `Optimizer` which has them."""

    @functools.wraps(init)
    def construct(self: Any, /, *args: Any, **kwargs: Any) -> None:
        if "params" in kwargs or (len(args) == 1 and isinstance(args[0], (Iterator, list, tuple))):
            earlier = _earlier(list(args[0] if args else kwargs.pop("params")), kwargs)
            local = earlier._local and _restarted(earlier._local)
            construct(self, earlier._model(), earlier.worker, local=local, distributed=earlier._distributed)
            options = {id(one): _options(group) for group in earlier.param_groups for one in group["params"]}
            for group in self.param_groups[: self._own_groups]:
                group.update(options[id(group["params"][0])])
        else:
            init(self, *args, **kwargs)
            self._model = weakref.ref(args[0] if args else kwargs["model"])

    return construct


def restart_in_place(optimizer: Any, fresh: Any, options: dict[str, Any]) -> None:
    """Gives the local optimizer the state and options of `fresh`, if there is one, and then all groups `options`."""
    groups, local = optimizer.param_groups, optimizer._local
    if unknown := [key for key in options if key == "params" or not any(key in group for group in groups)]:
        raise TypeError(f"no parameter group has the options {unknown}")
    if fresh is not None and fresh is local:
        raise ValueError("the function in local= has returned the same optimizer again: make it build a new one")
    if fresh is not None:
        for group in local.param_groups[len(fresh.param_groups) :]:
            fresh.add_param_group({**group, "params": list(group["params"])})
        # Schedulers have added keys of their own.
        before, state = [dict(group) for group in local.param_groups], own_state.save(fresh)
        own_state.clear(local)
        own_state.load(local, state)
        for group, earlier in zip(local.param_groups, before):
            group.update({key: value for key, value in earlier.items() if key not in group})
    for group in optimizer.param_groups:
        group.update({key: value for key, value in options.items() if key in group})


def _earlier(parameters: list[Any], options: dict[str, Any]) -> Any:
    found = {one.source.member.table_optimizer for one in parameters if isinstance(one, Handle)}
    earlier = found.pop() if len(found) == 1 else None
    if earlier is None or earlier._model() is None:
        raise TypeError(_ADVICE.format("these parameters do not belong to one Optimizer"))
    if _trained(parameters) != _trained([one for group in earlier.param_groups for one in group["params"]]):
        raise TypeError(_ADVICE.format("it has other parameters, so give it a local= optimizer for all local ones"))
    current = earlier.param_groups[0]
    if changed := [key for key, value in options.items() if key not in current or current[key] != value]:
        raise TypeError(_ADVICE.format(f"{changed} differ, so set them in its param_groups"))
    return earlier


def _trained(parameters: list[Any]) -> set[int]:
    return {id(one) for one in parameters if getattr(one, "requires_grad", True)}


def _options(group: dict[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in group.items() if key not in _NOT_OPTIONS}


def _restarted(local: Any) -> torch.optim.Optimizer:
    """An optimizer of the same class, groups and options, without state."""
    accepted = inspect.signature(type(local)).parameters
    given = local_optimizers.plain_groups(local)
    groups = [{**_options(group), "params": list(some)} for group, some in zip(local.param_groups, given)]
    return type(local)(groups, **{key: value for key, value in _options(groups[0]).items() if key in accepted})
