"""What a script changes while it trains, and no ``state_dict()`` has."""

from __future__ import annotations

import collections
import json
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from torch import nn

from evershard._local_state.snapshot import pack
from evershard._run.stored.differences import Differences
from evershard._run.stored.layers import plain_key
from evershard._torch.compat import libraries
from evershard._torch.grad import Handle


class ScriptChanges:
    """``run.state``, frozen layers, added parameter groups, the schedulers of kept optimizers, and metrics.

    Flags are stored only if they have changed since the first loop, so a script can still change their initial values.
    """

    def __init__(
        self,
        values: dict[Any, Any],
        objects: Sequence[Any],
        local: Any,
        schedulers: Sequence[Any],
        differences: Differences,
    ):
        self._differences = differences
        self._values, self._initial, self._schedulers, self._local = values, dict(values), schedulers, local
        roots = list(enumerate(one for one in objects if isinstance(one, nn.Module)))
        self._named = {f"{at}.{plain_key(key)}": one for at, root in roots for key, one in root.named_parameters()}
        self._trained = dict(zip(self._named, self._are_trained()))
        modules = ((f"{at}.{plain_key(key)}", one) for at, root in roots for key, one in root.named_modules())
        self._training = {key: one for key, one in modules if one.training}
        self.optimizers = [one for one in objects if isinstance(one, torch.optim.Optimizer)]
        self._first_counts = [len(one.param_groups) for one in self.optimizers]
        self._groups: tuple[list[int], str] = ([], "")
        self._patched: list[Any] = []
        found = ((f"{at}.{plain_key(key)}", one) for at, root in roots for key, one in root.named_modules())
        kept = {id(one) for _, root in roots[1:] for one in root.modules()}
        #: The others collect their samples in lists. values/ keeps those, and encodes only the new samples.
        self.metrics = {
            key: one for key, one in found if libraries.is_metric(one) and (id(one) in kept or not _has_lists(one))
        }

    def _are_trained(self) -> list[bool]:
        return [one.is_trained if type(one) is Handle else one.requires_grad for one in self._named.values()]

    @property
    def schedulers(self) -> Sequence[Any]:
        return self._schedulers

    def has_value(self, value: Any) -> bool:
        return any(one is value for one in self._values.values())

    def groups(self) -> str:
        """As JSON: for each optimizer and group, the names of the parameters."""
        sizes = [len(group["params"]) for one in self.optimizers for group in one.param_groups]
        if sizes != self._groups[0]:
            names = {id(one): key for key, one in self._named.items()}
            found = [
                [[names.get(id(one), f"#{n}.{at}") for at, one in enumerate(group["params"])] for n, group in groups]
                for groups in (enumerate(one.param_groups) for one in self.optimizers)
            ]
            self._groups = sizes, json.dumps(found)
        return self._groups[1]

    def state_dict(self) -> dict[str, Any]:
        values = self._values
        metrics = {"metrics": self._metric_states()} if self.metrics else {}
        return {
            "values": values,
            "is_initial": {key: values.get(key) is one for key, one in self._initial.items()},
            "trained": {key: now for (key, was), now in zip(self._trained.items(), self._are_trained()) if now != was},
            "evaluating": [key for key, one in self._training.items() if not one.training],
            "groups": self.groups(),
            "first_counts": self._first_counts,
            "schedulers": [one.state_dict() for one in self._schedulers],
            **metrics,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        values = {key: one for key, one in self._initial.items() if key not in state["is_initial"]}
        for key, value in state["values"].items():
            values[key] = _refilled(self._initial.get(key), value) if state["is_initial"].get(key) else value
        self._values.clear()
        self._values.update(values)
        for key, one in self._named.items():
            if one.requires_grad != state["trained"].get(key, self._trained[key]):
                one.requires_grad_(not one.requires_grad)
        for key in self._training.keys() & state["evaluating"]:
            self._training[key].training = False
        for one, saved in zip(self._schedulers, state["schedulers"]):
            one.load_state_dict(saved)
        if "metrics" in state:
            self._load_metrics(state["metrics"])

    def _metric_states(self) -> dict[str, Any]:
        """Of those that have had an update since their reset: their values, and that count."""
        return {
            key: (libraries.metric_values(one), updates)
            for key, one in self.metrics.items()
            if (updates := libraries.metric_updates(one))
        }

    def _load_metrics(self, states: dict[str, Any]) -> None:
        # The modules load these values themselves. A reset may change them in place.
        found = [libraries.metric_values(one, persistent=True) for one in self.metrics.values()]
        loaded = [{name: _detached(value) for name, value in values.items()} for values in found]
        for one in self.metrics.values():
            one.reset()
        for one, values in zip(self.metrics.values(), loaded):
            libraries.set_metric(one, values, 0)
        for key, (values, updates) in states.items():
            if values is None:
                cause = f"lacks {updates} updates of the metric {key.partition('.')[2]!r}, which 0.9.0 did not store"
                self._differences.stop("values", cause, "let release 0.9.0 finish the run")
            elif key in self.metrics:
                libraries.set_metric(self.metrics[key], values, updates)

    def add_groups(self, state: dict[str, Any]) -> None:
        """Precedes the load of the optimizers. Until `arrive`, the script's own additions are repetitions."""
        for at, (optimizer, groups) in enumerate(zip(self.optimizers, json.loads(state["groups"]))):
            added = groups[len(optimizer.param_groups) :]
            is_known = all(key in self._named for keys in added for key in keys)
            if not added or not is_known or len(optimizer.param_groups) < state["first_counts"][at]:
                continue
            target = optimizer if at else self._local
            has_names = "param_names" in target.param_groups[0]
            for keys in added:
                parameters = [self._named[key] for key in keys]
                target.add_param_group({"params": list(zip(keys, parameters)) if has_names else parameters})
            vars(target)["add_param_group"] = lambda param_group: None
            self._patched.append(target)

    def arrive(self) -> None:
        while self._patched:
            vars(self._patched.pop()).pop("add_param_group", None)


def can_keep(scheduler: Any) -> bool:
    """Whether its state can be stored whole. Otherwise values/ keeps the attributes that change."""
    try:
        pack(scheduler.state_dict())
    except TypeError:
        return False
    return True


def _detached(value: Any) -> Any:
    return value.detach().clone() if isinstance(value, torch.Tensor) else list(value)


def _has_lists(metric: Any) -> bool:
    return any(isinstance(one, list) for one in libraries.metric_values(metric).values())


def _refilled(initial: Any, saved: Any) -> Any:
    """Loads in place, because the script may have a variable for the same object."""
    if any(isinstance(initial, kind) and isinstance(saved, kind) for kind in (dict, set)):
        initial.clear()
        initial.update(saved)
    elif isinstance(initial, (list, collections.deque)) and type(initial) is type(saved):
        initial.clear()
        initial.extend(saved)
    elif isinstance(initial, np.ndarray) and isinstance(saved, np.ndarray) and initial.shape == saved.shape:
        initial[...] = saved
    elif isinstance(initial, torch.Tensor) and isinstance(saved, torch.Tensor) and initial.shape == saved.shape:
        initial.data.copy_(saved)
    else:
        return saved
    return initial
