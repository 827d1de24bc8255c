"""Carries the state of an optimizer's parameters into a new stage, whose script has other groups and options."""

from __future__ import annotations

import itertools
from collections.abc import Collection
from typing import Any

import torch

from evershard._torch.compat import libraries
from evershard._torch.optim import Optimizer, own_state

#: For each group: the names of its parameters. One that is in no kept module has its position, after a ``#``.
Names = list[list[str]]
State = dict[str, Any]


def carried_over(
    optimizer: torch.optim.Optimizer, saved: State, old: Names, new: Names, reshaped: Collection[int]
) -> State | None:
    """The script's groups and options, with the saved state of each parameter whose ``id()`` is not in `reshaped`.

    None if the state has a layout of its own, which fits only the same parameters.
    """
    own = own_state.save(optimizer)
    groups = zip(new, optimizer.param_groups)
    parameters = {name: one for names, group in groups for name, one in zip(names, group["params"])}
    lost = {name for name, one in parameters.items() if id(one) in reshaped}
    old = [["" if name in lost else name for name in names] for names in old]
    if _count_unnamed(old) == _count_unnamed(new):
        old, new = _numbered(old), _numbered(new)
    inner = optimizer.local_optimizer if isinstance(optimizer, Optimizer) else optimizer
    # The tables' groups come first.
    count = 0 if inner is None else len(inner.param_groups)
    has_same_layers = old[max(len(old) - count, 0) :] == new[len(new) - count :]
    if "param_groups" not in own or "options" in own:
        return _of_own_layout(optimizer, own, saved, old == new, reshaped)
    slots = {name: saved["state"][key] for name, key in _keys(saved, old).items() if key in saved["state"]}
    entries = {**own["state"], **{key: slots[name] for name, key in _keys(own, new).items() if name in slots}}
    carried = {**own, "state": entries}
    if "local_extras" in saved and has_same_layers:
        carried["local_extras"] = saved["local_extras"]
    if "local" in own and inner is not None:
        local = saved.get("local")
        if local is None:
            # Release 0.5.0 stored TorchRec's state in PyTorch's layout.
            return _with_options(own, saved) if old == new else None
        carried["local"] = _of_own_layout(inner, own["local"], local, has_same_layers, reshaped)
        return None if carried["local"] is None else carried
    return carried


def _of_own_layout(optimizer: Any, own: State, saved: State, is_same: bool, reshaped: Collection[int]) -> State | None:
    if is_same:
        return _with_options(own, saved) if isinstance(own, dict) and isinstance(saved, dict) else saved
    if not libraries.is_keyed(optimizer) or any(type(key) is int for key in saved["state"]):
        return None
    # TorchRec names the parameters itself.
    fitting = {name for name, one in optimizer.params.items() if id(one) not in reshaped}
    return {**own, "state": {**own["state"], **{name: one for name, one in saved["state"].items() if name in fitting}}}


def _with_options(own: State, saved: State) -> State:
    """The saved state with the script's rates and other options, wherever it has those."""
    options: State = {key: own[key] for key in ("param_groups", "options", "history") if key in own}
    if isinstance(own.get("local"), dict) and isinstance(saved.get("local"), dict):
        options["local"] = _with_options(own["local"], saved["local"])
    return {**saved, **options}


def _keys(state: State, names: Names) -> dict[str, object]:
    return {name: key for some, group in zip(names, state["param_groups"]) for name, key in zip(some, group["params"])}


def _count_unnamed(names: Names) -> int:
    return sum(name.startswith("#") for group in names for name in group)


def _numbered(names: Names) -> Names:
    """A new layer moves the positions of the parameters without a name, but not their order."""
    numbers = itertools.count()
    return [[f"#{next(numbers)}" if name.startswith("#") else name for name in group] for group in names]
