"""Keeps the types of optimizer state through a restart.

PyTorch's ``load_state_dict()`` casts each state tensor to the type of its parameter. That would round the float32
master weights of bfloat16 layers, and turn integer counts into floats.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping

import torch
from torch import nn

from evershard._torch.compat import private
from evershard._torch.grad import local_optimizers


@contextlib.contextmanager
def keeping() -> Iterator[None]:
    """Covers all of PyTorch's optimizers, because the object that the block loads may wrap any of them."""
    given: dict[int, dict[str, object]] = {}

    def before_load(optimizer: torch.optim.Optimizer, saved: dict[str, object]) -> None:
        given[id(optimizer)] = saved

    def after_load(optimizer: torch.optim.Optimizer) -> None:
        _put_back(optimizer, given.pop(id(optimizer)))

    with contextlib.ExitStack() as hooks:
        for optimizer in filter(private.has_step_hooks, local_optimizers.existing()):
            hooks.enter_context(optimizer.register_load_state_dict_pre_hook(before_load))
            hooks.enter_context(optimizer.register_load_state_dict_post_hook(after_load, prepend=True))
        yield


def former_types(module: nn.Module, state: object) -> dict[torch.Tensor, torch.dtype]:
    """The parameters to which the script has given another type than they have in this state, with that type."""
    stored = state if isinstance(state, Mapping) else {}
    pairs = ((parameter, stored.get(key)) for key, parameter in module.named_parameters(remove_duplicate=False))
    return {new: old.dtype for new, old in pairs if isinstance(old, torch.Tensor) and old.dtype != new.dtype}


def follow(former: Mapping[torch.Tensor, torch.dtype]) -> None:
    """Follows the load. State that had the type of its parameter gets the new one, which most optimizers need."""
    for optimizer in local_optimizers.holding(*former) if former else ():
        for parameter, dtype in former.items():
            slots = optimizer.state.get(parameter, {})
            for name, slot in slots.items():
                if name != "step":
                    slots[name] = _cast(slot, dtype, parameter.dtype)


def _put_back(optimizer: torch.optim.Optimizer, saved: Mapping[str, object]) -> None:
    entries = saved["state"]
    groups = saved["param_groups"]
    assert isinstance(entries, Mapping) and isinstance(groups, (list, tuple))
    for old, new in zip(groups, optimizer.param_groups):
        for key, parameter in zip(old["params"], new["params"]):
            if key in entries and isinstance(slots := optimizer.state.get(parameter), dict):
                slots.update({name: _as_saved(slot, entries[key].get(name)) for name, slot in slots.items()})


def _as_saved(loaded: object, saved: object) -> object:
    if isinstance(loaded, torch.Tensor) and isinstance(saved, torch.Tensor):
        return loaded if loaded.dtype == saved.dtype else saved.to(loaded.device, copy=True)
    if isinstance(loaded, dict) and isinstance(saved, dict):
        return {key: _as_saved(part, saved.get(key)) for key, part in loaded.items()}
    if type(loaded) in (list, tuple) and isinstance(loaded, (list, tuple)) and isinstance(saved, (list, tuple)):
        return type(loaded)(map(_as_saved, loaded, saved))
    return loaded


def _cast(slot: object, old: torch.dtype, new: torch.dtype) -> object:
    if isinstance(slot, torch.Tensor):
        return slot.to(new) if slot.dtype == old else slot
    if isinstance(slot, dict):
        return {key: _cast(part, old, new) for key, part in slot.items()}
    if type(slot) in (list, tuple) and isinstance(slot, (list, tuple)):
        return type(slot)(_cast(part, old, new) for part in slot)
    return slot
