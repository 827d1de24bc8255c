"""Fits a run's stored state to the script that continues it, in the same stage or in a new one."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

import torch

from evershard._run.loop.progress import Progress
from evershard._torch.optim import own_state
from evershard.errors import Conflict

#: Stands for the state of an object that the script has begun to keep.
NEW = object()


def require_open(name: str, stage: str | None, history: Sequence[str | None]) -> None:
    """`history` has the run's stages so far, the current one last."""
    if history and stage != history[-1] and (stage is None or stage in history):
        raise Conflict(
            f"run {name!r} is in stage {history[-1]!r}, and cannot return to stage={stage!r}: pass the current stage "
            "or a new one"
        )


def is_scheduler(one: Any) -> bool:
    is_wrapper = hasattr(one, "param_groups") or isinstance(one, torch.nn.Module)
    return isinstance(getattr(one, "optimizer", None), torch.optim.Optimizer) and not is_wrapper


def require_position(name: str, progress: Progress, states: list[Any]) -> dict[str, Any]:
    """The state of `progress`, which is the first of a run's states."""
    stored = states[0] if states else None
    if not isinstance(stored, dict) or stored.get("version") != progress.at.version:
        raise ValueError(
            f"job {name!r} was not trained by this version of Run: continue it with the script and the release that "
            "have trained it, or use another name. fresh=True would discard it"
        )
    return stored


def fit(
    name: str, stage: str | None, progress: Progress, objects: Sequence[Any], stored: dict[str, Any], states: list[Any]
) -> list[Any]:
    """Pairs of an object and the state to load into it. `stored` is that of `progress`, and `states` are the others."""
    history = json.loads(stored.setdefault("stages", "[null]"))
    require_open(name, stage, history)
    if stage != history[-1]:
        progress.values.load_state_dict(stored.get("script", {}), is_same_stage=False)
        progress.at.begin_stage(stored, [*history, stage])
        return _for_new_stage(name, progress, objects, stored, states)
    _require_count(name, objects, states)
    if "extras" in stored:
        progress.changes.add_groups(stored["extras"])
        names = zip(json.loads(stored["extras"]["groups"]), json.loads(progress.changes.groups()))
        optimizers = [at for at, one in enumerate(objects) if isinstance(one, torch.optim.Optimizer)]
        for at, (old, new) in zip(optimizers, names):
            states[at] = own_state.by_name(objects[at], states[at], old, new)
    return [(progress, stored), *((one, state) for one, state in zip(objects, states) if state is not NEW)]


def _for_new_stage(
    name: str, progress: Progress, objects: Sequence[Any], stored: dict[str, Any], states: list[Any]
) -> list[Any]:
    # Release 0.4.0 did not record which objects are schedulers.
    guessed = [at for at, one in enumerate(states) if isinstance(one, dict) and {"last_epoch", "_last_lr"} & {*one}]
    states = [one for at, one in enumerate(states) if at not in stored.get("schedulers", guessed)]
    objects = [one for one in objects if not is_scheduler(one)]
    _require_count(name, objects, states)
    now = progress.changes.groups()
    names = zip(json.loads(stored.get("extras", {}).get("groups", now)), json.loads(now))
    both = (stored.get("settings", progress.at.settings), progress.at.settings)
    is_same = len({json.loads(settings)["the local optimizer"] for settings in both}) == 1
    pairs = []
    for one, state in zip(objects, states):
        if state is NEW:
            continue
        if isinstance(one, torch.optim.Optimizer):
            state = _with_slots(own_state.save(one), state, *next(names))
        if is_same or one is not progress.changes.optimizers[0]:
            pairs.append((one, state))
    return pairs


def _with_slots(own: dict[str, Any], saved: dict[str, Any], old: list[list[str]], new: list[list[str]]) -> Any:
    """The script's parameter groups, with the saved state of each parameter."""
    if "local" in own or "param_groups" not in own or "options" in own:
        # This is a layout of the optimizer's own, which fits only the same parameters.
        if old != new:
            raise ValueError(
                "an optimizer would start the new stage without its state, because that has a layout of its own and "
                "the parameter groups have changed: build the groups that the last stage ended with"
            )
        return _with_options(own, saved)

    def keys(state: dict[str, Any], names: list[list[str]]) -> dict[str, Any]:
        return {of: key for some, group in zip(names, state["param_groups"]) for of, key in zip(some, group["params"])}

    slots = {of: saved["state"][key] for of, key in keys(saved, old).items() if key in saved["state"]}
    entries = {**own["state"], **{key: slots[of] for of, key in keys(own, new).items() if of in slots}}
    extras = {"local_extras": saved["local_extras"]} if "local_extras" in saved and old == new else {}
    return {**own, "state": entries, **extras}


def _with_options(own: dict[str, Any], saved: dict[str, Any]) -> dict[str, Any]:
    """The saved state with the script's rates and other options, wherever it has those."""
    options: dict[str, Any] = {key: own[key] for key in ("param_groups", "options", "history") if key in own}
    if isinstance(own.get("local"), dict) and isinstance(saved.get("local"), dict):
        options["local"] = _with_options(own["local"], saved["local"])
    return {**saved, **options}


def _require_count(name: str, objects: Sequence[Any], states: list[Any]) -> None:
    if len(objects) != len(states):
        raise ValueError(
            f"run {name!r} had other schedulers or kept objects: create the same ones, or start again with "
            "fresh=True. A new stage= can change the schedulers"
        )
