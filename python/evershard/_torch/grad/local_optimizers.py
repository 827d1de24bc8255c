"""Keeps handles out of PyTorch's own optimizers, and remembers where they were.

A handle in a second optimizer would be updated twice. The positions let a state of plain PyTorch load.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterator
from typing import Any

import torch

from evershard._torch.compat.interpreter import live_objects
from evershard._torch.grad import ended_runs, gradient_editors
from evershard._torch.grad.handle import Handle

_known: weakref.WeakValueDictionary = weakref.WeakValueDictionary()


def find_existing() -> None:
    """Records the optimizers that were created before this package was imported."""
    _known.update(live_objects(lambda one: issubclass(type(one), torch.optim.Optimizer)))


def existing() -> list[Any]:
    """PyTorch's optimizers in this process, other than those of this package."""
    return list(_known.values())


def holding(parameter: torch.Tensor) -> Iterator[Any]:
    """The optimizers that were given this parameter."""
    for optimizer in list(_known.values()):
        if any(one is parameter for group in getattr(optimizer, "param_groups", ()) for one in group["params"]):
            yield optimizer


def parameters() -> list[list[torch.Tensor]]:
    """The local parameters of each optimizer."""
    groups = (getattr(optimizer, "param_groups", ()) for optimizer in list(_known.values()))
    return [[one for group in some for one in group["params"] if not isinstance(one, Handle)] for some in groups]


def remove_handles(optimizer: Any) -> None:
    """Removes the handles from the optimizer's groups."""
    _known[id(optimizer)] = optimizer
    for number, group in enumerate(optimizer.param_groups):
        if not any(isinstance(one, Handle) for one in group["params"]):
            continue
        if not had_handles(optimizer):
            gradient_editors.watch(optimizer)
        ended_runs.watch(optimizer, [one for one in group["params"] if isinstance(one, Handle)])
        vars(optimizer).setdefault("_plain_groups", {}).setdefault(number, list(group["params"]))
        for at, one in reversed(list(enumerate(group["params"]))):
            if isinstance(one, Handle):
                one.is_in_local_optimizer = True
                optimizer.state.pop(one, None)
                for key in {"params", "param_names"} & group.keys():
                    del group[key][at]


def had_handles(optimizer: Any) -> bool:
    return "_plain_groups" in vars(optimizer)


def plain_groups(optimizer: Any) -> list[list[torch.Tensor]]:
    """The parameters of each group as they were given, with the handles."""
    given = getattr(optimizer, "_plain_groups", {})
    return [given.get(number, group["params"]) for number, group in enumerate(optimizer.param_groups)]


def split_plain(optimizer: Any, saved: dict[str, Any]) -> tuple[dict[str, Any], dict[Handle, tuple[dict, dict]]]:
    """Splits a state of plain PyTorch into one that fits the optimizer, and each handle's group and state.

    Any other state is returned as it is.
    """
    layout = plain_groups(optimizer)
    if [len(group["params"]) for group in saved["param_groups"]] != [len(group) for group in layout]:
        return saved, {}
    state, groups, tables = dict(saved["state"]), [], {}
    for group, parameters in zip(saved["param_groups"], layout):
        lists = {key: group[key] for key in ("params", "param_names") if key in group}
        options = {key: value for key, value in group.items() if key not in lists}
        for key, one in zip(group["params"], parameters):
            if isinstance(one, Handle):
                tables[one] = (options, state.pop(key, {}))
        local = [at for at, one in enumerate(parameters) if not isinstance(one, Handle)]
        groups.append({**options, **{key: [entries[at] for at in local] for key, entries in lists.items()}})
    return ({**saved, "state": state, "param_groups": groups}, tables) if tables else (saved, {})
