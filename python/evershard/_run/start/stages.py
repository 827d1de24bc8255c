"""Fits a run's stored state to the script that continues it, in the same stage or in a new one."""

from __future__ import annotations

import json
from collections.abc import Collection, Sequence, Sized
from typing import Any, NamedTuple

import torch

from evershard._run.loop.progress import Progress
from evershard._run.start import slots
from evershard._run.start.migration import Migration, Misfit
from evershard._torch.optim import own_state
from evershard.errors import Conflict, InvalidArgument

#: Stands for the state of an object that the script has begun to keep.
NEW = object()
#: The roles of kept objects: a module with parameters, one without, and an optimizer.
TRAINED, MODULE, OPTIMIZER = "trained", "module", "optimizer"


class Script(NamedTuple):
    """What this start keeps."""

    run: str
    stage: str | None
    progress: Progress
    objects: Sequence[Any]
    #: Of each object, in ``migrate=``. That of the model is empty.
    names: Sequence[str]


def require_open(name: str, stage: str | None, history: Sequence[str | None]) -> None:
    """`history` has the run's stages so far, the current one last."""
    # The servers cannot read a description with a lone surrogate, as Python has for a file name that is not UTF-8.
    if stage is not None and stage not in history and stage.encode(errors="replace").decode() != stage:
        raise InvalidArgument(f"stage={stage!r} of run {name!r} is not valid Unicode: pass ascii() of that label")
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


def role_of(kept: object) -> str:
    """A stored format."""
    if isinstance(kept, torch.nn.Module):
        return TRAINED if next(kept.parameters(), None) is not None else MODULE
    return OPTIMIZER if isinstance(kept, torch.optim.Optimizer) else ""


def forget(stored: dict[str, Any], roles: Sequence[str], dropped: Collection[int]) -> None:
    """Takes these objects out of the stored names of the optimizers' parameters, which number the modules."""
    modules = [at for at, role in enumerate(roles) if role in (TRAINED, MODULE)]
    staying = [at for at in modules if at not in dropped]
    numbers = {str(old): str(staying.index(at)) if at in staying else "" for old, at in enumerate(modules)}

    def renumbered(name: str) -> str:
        number, dot, key = name.partition(".")
        return numbers.get(number, number) + dot + key

    optimizers = zip((at for at, role in enumerate(roles) if role == OPTIMIZER), json.loads(stored["extras"]["groups"]))
    kept = [[list(map(renumbered, group)) for group in groups] for at, groups in optimizers if at not in dropped]
    stored["extras"]["groups"] = json.dumps(kept)


def fit(script: Script, migration: Migration, stored: dict[str, Any], states: list[Any]) -> list[Any]:
    """Pairs of an object and the state to load into it. `stored` is the progress's, and `states` are the others."""
    progress = script.progress
    objects = script.objects
    history = json.loads(stored.setdefault("stages", "[null]"))
    require_open(script.run, script.stage, history)
    if script.stage != history[-1]:
        progress.values.load_state_dict(stored.get("script", {}), is_same_stage=False)
        progress.at.begin_stage(stored, [*history, script.stage])
        return _for_new_stage(script, migration, stored, states)
    _require_count(script.run, objects, states, "create the same ones, or pass a new stage=")
    if "extras" in stored:
        progress.changes.add_groups(stored["extras"])
        names = zip(json.loads(stored["extras"]["groups"]), json.loads(progress.changes.groups()))
        optimizers = [at for at, one in enumerate(objects) if isinstance(one, torch.optim.Optimizer)]
        for at, (old, new) in zip(optimizers, names):
            states[at] = own_state.by_name(objects[at], states[at], old, new)
    return [(progress, stored), *((one, state) for one, state in zip(objects, states) if state is not NEW)]


def _for_new_stage(script: Script, migration: Migration, stored: dict[str, Any], states: list[Any]) -> list[Any]:
    progress = script.progress
    # Release 0.4.0 did not record which objects are schedulers.
    guessed = [at for at, one in enumerate(states) if isinstance(one, dict) and {"last_epoch", "_last_lr"} & {*one}]
    states = [one for at, one in enumerate(states) if at not in stored.get("schedulers", guessed)]
    named = [(one, name) for one, name in zip(script.objects, script.names) if not is_scheduler(one)]
    remedy = "release 0.9.0 did not store their names, so train a step with the same objects before you change them"
    _require_count(script.run, named, states, remedy)
    for at, (one, name) in enumerate(named):
        if isinstance(one, torch.nn.Module) and states[at] is not NEW:
            states[at] = migration.fit_unless_loadable(one, states[at], name and f"{name}.")
    now = progress.changes.groups()
    names = zip(json.loads(stored.get("extras", {}).get("groups", now)), json.loads(now))
    both = (stored.get("settings", progress.at.settings), progress.at.settings)
    is_same = len({json.loads(settings)["the local optimizer"] for settings in both}) == 1
    pairs = []
    for (one, name), state in zip(named, states):
        if state is NEW:
            continue
        if isinstance(one, torch.optim.Optimizer):
            old, new = next(names)
            if not is_same and one is progress.changes.optimizers[0]:
                continue
            if (state := slots.carried_over(one, state, old, new, migration.reshaped)) is None:
                _require_reset(script, migration, name)
                continue
        pairs.append((one, state))
    return pairs


def _require_reset(script: Script, migration: Migration, name: str) -> None:
    if not migration.allows(Misfit(name)):
        raise ValueError(
            f"{name} would start stage {script.stage!r} without its state, because that has a layout of its own and "
            "the parameter groups have changed: build the groups that the last stage ended with, or pass "
            f"migrate={{{name!r}: None}}"
        )
    migration.note("Reset", name)


def _require_count(name: str, objects: Sized, states: Sized, remedy: str) -> None:
    if len(objects) != len(states):
        raise ValueError(f"run {name!r} had other schedulers or kept objects: {remedy}")
