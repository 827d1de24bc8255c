"""The state of a local optimizer on this rank, through its own ``state_dict()`` and ``load_state_dict()``.

Two kinds need help. ZeRO has a state only after a collective, so each rank saves its own shard. TorchRec's optimizers
leave out their options, and load only into a state that exists already.
"""

from __future__ import annotations

import copy
from typing import Any

import torch

from evershard._torch.compat import libraries


def save(optimizer: Any) -> Any:
    if libraries.is_zero(optimizer):
        groups = torch.optim.Optimizer.state_dict(optimizer)["param_groups"]
        numbers = dict(zip(_parameters(optimizer), (number for group in groups for number in group["params"])))
        return {"state": {numbers[one]: slots for one, slots in optimizer.optim.state.items()}, "param_groups": groups}
    state = optimizer.state_dict()
    if not libraries.is_keyed(optimizer):
        return state
    known = {id(one) for name, one in optimizer.params.items() if name in state["state"]}
    if any(id(one) not in known for one in optimizer.state):
        raise RuntimeError(
            f"the state_dict() of this {type(optimizer).__name__} lacks part of its state, which a restart would "
            "lose: wrap each optimizer inside the CombinedOptimizer instead"
        )
    options = [{key: one for key, one in group.items() if key != "params"} for group in optimizer.param_groups]
    return {**state, "options": options}


def load(optimizer: Any, state: Any) -> None:
    """Also takes the results of the optimizer's own method, and PyTorch's layout for TorchRec's optimizers."""
    if libraries.is_keyed(optimizer):
        return _load_keyed(optimizer, state)
    if not libraries.is_zero(optimizer):
        return optimizer.load_state_dict(state)
    optimizer.load_state_dict({**state, "state": dict(state["state"])})
    # That has left a second reference to the shard, which would look equal on all ranks.
    optimizer.state.clear()


def clear(optimizer: Any) -> None:
    """Frees the state of each parameter before a load."""
    if libraries.is_zero(optimizer):
        optimizer.optim.state.clear()
    elif not libraries.is_keyed(optimizer):
        optimizer.state.clear()


def is_standard(optimizer: Any, state: Any) -> bool:
    """Whether the state has PyTorch's layout, which numbers the optimizer's parameters."""
    if not isinstance(state, dict) or not isinstance(state.get("state"), dict) or libraries.is_keyed(optimizer):
        return False
    groups = state.get("param_groups")
    if not isinstance(groups, list) or len(groups) != len(optimizer.param_groups):
        return False
    numbers = [number for group in groups for number in group.get("params", [None])]
    return len(numbers) == len(_parameters(optimizer)) and all(type(one) is int for one in numbers)


def by_name(optimizer: Any, state: Any, old: list[list[str]], new: list[list[str]]) -> Any:
    """The state for today's order of the parameters. `old` and `new` have their names, for each group.

    A model that builds its layers from a set has another order in each process.
    """
    before = [name for names in old for name in names]
    now = [name for names in new for name in names]
    if before == now or sorted(before) != sorted(now) or libraries.is_keyed(optimizer):
        return state
    if not is_standard(optimizer, state) or ("local" in state and not libraries.is_keyed(optimizer.local_optimizer)):
        raise ValueError(
            f"the parameters of this {type(optimizer).__name__} have another order than before, and its state has a "
            "layout of its own: build the model's layers in a fixed order, and not from a set"
        )
    numbers = [number for group in state["param_groups"] for number in group["params"]]
    renamed = dict(zip(now, numbers))
    moved = {number: renamed[name] for name, number in zip(before, numbers)}
    options = {frozenset(names): group for names, group in zip(old, state["param_groups"])}
    groups = []
    for names, group, present in zip(new, state["param_groups"], optimizer.param_groups):
        groups.append({**options.get(frozenset(names), group), "params": [renamed[name] for name in names]})
        if "param_names" in groups[-1] and "param_names" in present:
            groups[-1]["param_names"] = list(present["param_names"])
    return {**state, "state": {moved.get(key, key): one for key, one in state["state"].items()}, "param_groups": groups}


def renumbered(state: dict[str, Any], offset: int) -> dict[str, Any]:
    """The entries and groups of a state in PyTorch's layout, with `offset` added to the parameters' numbers."""
    groups = [{**group, "params": [one + offset for one in group["params"]]} for group in state["param_groups"]]
    entries = {key + offset if type(key) is int else key: entry for key, entry in state["state"].items()}
    return {"state": entries, "param_groups": groups}


def moves_its_state(optimizer: Any) -> bool:
    """Whether a load is known to put each parameter's state on that parameter's device."""
    return type(optimizer).load_state_dict is torch.optim.Optimizer.load_state_dict or libraries.is_zero(optimizer)


def _parameters(optimizer: Any) -> list[torch.Tensor]:
    return [one for group in optimizer.param_groups for one in group["params"]]


def _load_keyed(optimizer: Any, state: dict[str, Any]) -> None:
    options, entries = state.get("options", ()), state["state"]
    numbers = [number for group in state.get("param_groups", ()) for number in group["params"]]
    if numbers and all(type(one) is int for one in numbers):
        # Release 0.5.0 stored this layout.
        names = {id(one): name for name, one in optimizer.params.items()}
        pairs = zip(numbers, _parameters(optimizer))
        entries = {names[id(one)]: entries[number] for number, one in pairs if number in entries}
        options = [{key: one for key, one in group.items() if key != "params"} for group in state["param_groups"]]
        state = {**optimizer.state_dict(), "state": entries}
    by_id = {id(one): entries[name] for name, one in optimizer.params.items() if name in entries}
    for leaf in libraries.keyed_leaves(optimizer):
        for one in leaf.params.values():
            if id(one) not in by_id:
                leaf.state.pop(one, None)
            elif not leaf.state.get(one):
                leaf.state[one] = copy.deepcopy(by_id[id(one)])
    optimizer.load_state_dict({key: one for key, one in state.items() if key != "options"})
    for group, saved in zip(optimizer.param_groups, options):
        group.update(copy.deepcopy(saved))
