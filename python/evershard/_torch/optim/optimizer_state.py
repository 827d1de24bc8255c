"""The ``state_dict()`` of an `Optimizer`.

It has PyTorch's layout: the tables' groups, then those of the local optimizer. A table's entry in ``state`` is
a record that names a server-side checkpoint, or in a state of plain PyTorch, the tensors to import.

The state that `resume` keeps holds the local optimizer's own ``state_dict()`` once. One in PyTorch's layout is merged
into this layout, with any further keys under ``local_extras``. Any other is under ``local``.
"""

from __future__ import annotations

import copy
from typing import Any

import torch

from evershard._torch.grad import local_optimizers
from evershard._torch.layers import restarts, state
from evershard._torch.optim import own_state
from evershard._torch.ranks import load_once
from evershard._torch.tables import rules

_LISTS = ("params", "param_names")


def visible_state(optimizer: Any) -> dict[Any, Any]:
    """What PyTorch's method may pack of the local optimizer's state. A wrapper can have entries outside its groups."""
    if state.local_only.get():
        return {}
    listed = {id(one) for group in optimizer.param_groups for one in group["params"]}
    return {key: one for key, one in optimizer.state.items() if id(key) in listed or not torch.is_tensor(key)}


def save(optimizer: Any, saved: dict[str, Any]) -> dict[str, Any]:
    """Completes what PyTorch's method returned."""
    keys = [key for group in saved["param_groups"][: optimizer._own_groups] for key in group["params"]]
    if state.local_only.get():
        saved["state"].update({key: {"step": handle.steps} for key, handle in zip(keys, _handles(optimizer))})
        counts = [(type(one).__name__, getattr(one, "last_epoch", 0)) for one in optimizer.attached_schedulers()]
        if optimizer._local is not None:
            _add_local(saved, optimizer, len(keys))
        history = {**optimizer.step_history, "schedulers": sorted(set(counts))}
        return {**saved, "history": {**history, "reset": list(optimizer.tables_to_reset)}}
    names = {one: one.save(optimizer, optimizer) for one in _stateful(optimizer) if one is not None}
    for key, handle in zip(keys, _handles(optimizer)):
        record = {"stamp": optimizer.push_stamp, "checkpoint": None}
        if handle.source.table.name in optimizer.tables_to_reset:
            record["reset"] = 1
        checkpoints = handle.source.member.table_checkpoints
        if checkpoints in names:
            record.update(checkpoints.reference(names[checkpoints], handle.source.table))
        saved["state"][key] = {"table": state.encode(record, state.size_of(record, 96))}
        if rules.counts_steps(handle.source.table):
            saved["state"][key]["step"] = torch.tensor(handle.steps, device="cpu")
    return saved if optimizer._local is None else {**saved, "local": optimizer._local.state_dict()}


def _add_local(saved: dict[str, Any], optimizer: Any, handles: int) -> None:
    own = own_state.save(optimizer._local)
    if not own_state.is_standard(optimizer._local, own):
        saved["local"] = own
        return
    merged = own_state.renumbered(own, handles)
    saved["state"] = {**merged["state"], **saved["state"]}
    saved["param_groups"][optimizer._own_groups :] = merged["param_groups"]
    if extras := {key: one for key, one in own.items() if key not in merged}:
        saved["local_extras"] = extras


def load(optimizer: Any, saved: dict[str, Any]) -> None:
    """Loads a state of this class, of plain PyTorch, or of the local optimizer alone."""
    groups, entries, local = _split(optimizer, saved)
    by_handle = dict(zip(_handles(optimizer), entries))
    plain = {h: entry for h, entry in by_handle.items() if rules.slots_in(_without_record(entry), h.source.table)}
    if optimizer._local is not None:
        own_state.load(optimizer._local, local)
        if state.local_only.get() and "local" in saved:
            # A layout of its own may lack the options, or have those of an earlier stage.
            for group, options in zip(optimizer._local.param_groups, saved["param_groups"][len(groups) :]):
                group.update({key: copy.deepcopy(value) for key, value in options.items() if key not in _LISTS})
    for group, options in zip(optimizer.param_groups, groups):
        # Older states have only the rate.
        for key in group.keys() - {"params", "lr", "betas", *rules.OPTIONS, *group.script_keys}:
            del group[key]
        group.update({key: copy.deepcopy(value) for key, value in options.items() if key not in _LISTS})
    for handle, loaded in by_handle.items():
        # Otherwise the count only shows that the table is trained, which a load does not undo.
        is_exact = state.local_only.get() or rules.counts_steps(handle.source.table)
        handle.steps = int(loaded.get("step", 0 if is_exact else handle.steps))
    optimizer.has_step_counts = True
    if state.local_only.get():
        optimizer.step_history = saved.get("history", optimizer.step_history)
        optimizer.tables_to_reset = list(saved.get("history", {}).get("reset", ()))
        return

    def import_all(_: bool) -> None:
        for handle, entry in plain.items():
            rules.import_state(handle.source.table, entry)

    if plain:
        first = next(iter(plain))
        steps = repr([int(entry.get("step", 0)) for entry in plain.values()])
        load_once(import_all, optimizer, first.like.device, f"plain {first.source.table.name}", steps)
    records = {h: state.decode(entry["table"]) for h, entry in by_handle.items() if entry.get("table") is not None}
    optimizer.tables_to_reset = [h.source.table.name for h, record in records.items() if "reset" in record]
    # Frameworks load a state straight back, which resumes nothing.
    is_own = any(record["stamp"] == optimizer.push_stamp for record in records.values())
    with restarts.loading([] if is_own else optimizer.table_members):
        _restore(optimizer, records)


def _restore(optimizer: Any, records: dict[Any, dict]) -> None:
    """Restores the tables' state from the checkpoints that the records name."""
    optimizer.unrestored_members = []
    for checkpoints, handles in _stateful(optimizer).items():
        record = records.get(handles[0], {})
        if checkpoints is not None and record.get("checkpoint"):
            checkpoints.restore({h.source.table.name: records.get(h, {}) for h in handles}, optimizer, optimizer)
        elif record and record["stamp"] != optimizer.push_stamp and optimizer.worker is None:
            trained = [h for h in handles if h.requires_grad and "reset" not in records.get(h, {})]
            optimizer.unrestored_members += [handle.source.member for handle in trained]


def require_restored(optimizer: Any) -> None:
    """Precedes a step. The model's state, which may be loaded second, can show that the tables have not moved on."""
    for member in optimizer.unrestored_members:
        if not member.matches_loaded_rows:
            raise RuntimeError(
                "the loaded optimizer state is of another step than that of the tables, which was not restored: "
                f"{state.remedy_for(member)}. To load only that of the layers, use optimizer.local_optimizer"
            )


def _split(optimizer: Any, saved: dict[str, Any]) -> tuple[list[dict], list[dict], dict[str, Any]]:
    """A state as the tables' groups, each table's entry, and the state of the local optimizer."""
    groups, own, local = saved["param_groups"], optimizer.param_groups[: optimizer._own_groups], optimizer._local
    if _sizes(groups) == _sizes(optimizer.param_groups):
        keys = [key for group in groups[: len(own)] for key in group["params"]]
        rest = {key: entry for key, entry in saved["state"].items() if key not in keys}
        rest = {"state": rest, "param_groups": groups[len(own) :]}
        if keys == list(range(len(keys))):
            rest = own_state.renumbered(rest, -len(keys))
        rest = saved.get("local", {**rest, **saved.get("local_extras", {})})
        return groups[: len(own)], [saved["state"].get(key, {}) for key in keys], rest
    if local is not None and _sizes(groups) == _sizes(local.param_groups):
        return [], [], saved
    rest, tables = (saved, {}) if local is None else local_optimizers.split_plain(local, saved)
    if not all(handle in tables for handle in _handles(optimizer)):
        raise ValueError(
            "the state does not match this Optimizer's groups: to load one of plain PyTorch, pass local= an "
            "optimizer with the same groups of model.parameters() as that run had"
        )
    options = [tables[group["params"][0]][0] for group in own]
    if any(tables[handle][0] != first for group, first in zip(own, options) for handle in group["params"]):
        raise ValueError(
            "the state has different options for tables that share a group here: convert them separately, "
            "with different learning rates"
        )
    return options, [tables[handle][1] for handle in _handles(optimizer)], rest


def _handles(optimizer: Any) -> list[Any]:
    return [handle for group in optimizer.param_groups[: optimizer._own_groups] for handle in group["params"]]


def _stateful(optimizer: Any) -> dict[Any, list[Any]]:
    """The handles whose tables have optimizer state, by their `TableCheckpoints` or None."""
    found: dict[Any, list[Any]] = {}
    for handle in _handles(optimizer):
        if rules.has_state(handle.source.table):
            found.setdefault(handle.source.member.table_checkpoints, []).append(handle)
    return found


def _without_record(entry: dict[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in entry.items() if key != "table"}


def _sizes(groups: list[dict[str, Any]]) -> list[int]:
    return [len(group["params"]) for group in groups]
