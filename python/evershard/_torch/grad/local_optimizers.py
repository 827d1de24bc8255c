"""Keeps handles out of PyTorch's own optimizers, and remembers where they were.

Only an `evershard.torch.Optimizer` trains tables. So another optimizer that was given a trained table raises at its
step, unless it is the ``local=`` of one. The positions let a state of plain PyTorch load.
"""

from __future__ import annotations

import functools
import weakref
from typing import Any

import torch

from evershard._torch.compat import private
from evershard._torch.compat.interpreter import live_objects
from evershard._torch.grad.handle import Handle
from evershard._torch.tables import rules

_known: weakref.WeakValueDictionary = weakref.WeakValueDictionary()
#: By optimizer: why `convert` could not give its state of an embedding to the table.
lost_states: weakref.WeakKeyDictionary[torch.optim.Optimizer, str] = weakref.WeakKeyDictionary()


@functools.cache
def _find_older() -> None:
    """Records the optimizers that were created before this package was imported."""
    if private.may_have_optimizers():
        _known.update(live_objects(lambda one: issubclass(type(one), torch.optim.Optimizer)))


def existing() -> list[Any]:
    """PyTorch's optimizers in this process, other than those of this package."""
    _find_older()
    return list(_known.values())


def holding(*weights: torch.Tensor) -> list[Any]:
    """The optimizers that were given one of these parameters."""
    wanted = set(map(id, weights))
    return [
        optimizer
        for optimizer in existing()
        if any(not wanted.isdisjoint(map(id, group["params"])) for group in getattr(optimizer, "param_groups", ()))
    ]


def parameters() -> list[list[torch.Tensor]]:
    """The local parameters of each optimizer."""
    groups = (getattr(optimizer, "param_groups", ()) for optimizer in existing())
    return [[one for group in some for one in group["params"] if not isinstance(one, Handle)] for some in groups]


def remove_handles(optimizer: Any) -> None:
    """Removes the handles from the optimizer's groups."""
    _known[id(optimizer)] = optimizer
    for number, group in enumerate(optimizer.param_groups):
        if not any(isinstance(one, Handle) for one in group["params"]):
            continue
        if not had_handles(optimizer) and private.has_step_hooks(optimizer):
            optimizer.register_step_pre_hook(_refuse_tables)
            optimizer.register_load_state_dict_pre_hook(_before_load, prepend=True)
            optimizer.register_load_state_dict_post_hook(_after_load, prepend=True)
        vars(optimizer).setdefault("_plain_groups", {}).setdefault(number, list(group["params"]))
        for at, one in reversed(list(enumerate(group["params"]))):
            if isinstance(one, Handle):
                optimizer.state.pop(one, None)
                for key in {"params", "param_names"} & group.keys():
                    del group[key][at]


@private.eager
def _refuse_tables(optimizer: torch.optim.Optimizer, *_: object) -> None:
    """Precedes each step of an optimizer that was given handles."""
    given = [one for group in plain_groups(optimizer) for one in group if isinstance(one, Handle)]
    for handle in given:
        trainer = handle.source.member.table_optimizer
        # An optimizer that steps inside the trainer's step is a part of its local one.
        if trainer is not None and (trainer.local_optimizer is optimizer or trainer.is_half_stepped):
            return
    # The script has put these back, to edit their gradients.
    present = {id(one) for group in optimizer.param_groups for one in group["params"]}
    missed = [one for one in given if one.is_trained and id(one) not in present]
    if missed:
        names = sorted({one.source.table.name for one in missed})
        raise RuntimeError(
            f"this {type(optimizer).__name__} was given the tables {names}, and cannot train them: "
            f"{_remedy_for(missed[0])}. If it should step only other layers, give it only their parameters. If it only "
            "edits gradients, append each embedding's weight to its param_groups[0]['params']"
        )


def _remedy_for(handle: Handle) -> str:
    run = handle.source.member.effective_run()
    if run is None:
        return "step evershard.torch.Optimizer(model, local=optimizer) in its place"
    if run.is_over:
        return "their run has ended, so train in a new stage= of it, or train evershard.torch.materialize(model)"
    return (
        "step run.optimizer, which run.rebuild_optimizer(lr=...) starts afresh. For a trainer of transformers or "
        "Lightning, use evershard.torch.run_trainer() in place of the Run"
    )


def _before_load(optimizer: torch.optim.Optimizer, saved: dict[str, Any]) -> dict[str, Any]:
    """Sets the tables' part of a plain state aside, until PyTorch has accepted the rest."""
    rest, tables = split_plain(optimizer, saved)
    for handle, (group, state) in tables.items():
        table = handle.source.table
        rules.slots_in(state, table)
        if group.get("lr") != getattr(rules.rule_of(table), "lr", None):
            raise ValueError(
                f"the saved learning rate {group.get('lr')} would not apply to {table.name!r}: load the state into "
                "evershard.torch.Optimizer(model, local=optimizer)"
            )
    vars(optimizer)["_loading_tables"] = tables
    return rest


def _after_load(optimizer: torch.optim.Optimizer) -> None:
    for handle, (_, state) in vars(optimizer).pop("_loading_tables").items():
        rules.import_state(handle.source.table, state)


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
