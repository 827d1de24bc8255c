"""The settings that a script gives its optimizers and schedulers, which a restart compares with the first start's."""

from __future__ import annotations

import collections
import json
import warnings
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch

from evershard._torch.optim import Optimizer
from evershard._torch.tables import rules
from evershard.errors import OptimizerWarning

#: These follow from other settings, or do not affect the result.
_IGNORED = {"params", "param_names", "initial_lr", "base_lrs", "foreach", "fused", "capturable", "verbose"}
_SHOWN_MAX = 4


def describe(main: Optimizer, local: Any, kept: Sequence[Any], schedulers: Sequence[Any]) -> str:
    """As JSON, because one string costs a commit almost nothing."""
    found = {"the local optimizer": type(local).__name__}
    tables = [rules.rule_of(weight.table) for weight in main.table_weights]
    for at, rule in enumerate(one for one in dict.fromkeys(tables) if one is not None):
        found.update(_plain({**vars(rule), "schedule": repr(getattr(rule, "schedule", None))}, f"update rule {at}"))
    for name, optimizer in [("run.optimizer", main), *((f"kept optimizer {at}", one) for at, one in enumerate(kept))]:
        for at, group in enumerate(optimizer.param_groups):
            found.update(_plain(group, f"group {at} of {name}"))
    for at, scheduler in enumerate(schedulers):
        found[f"scheduler {at}"] = type(scheduler).__name__
        found.update(_plain(scheduler.state_dict(), f"scheduler {at}"))
    return json.dumps(found)


def has_same_optimizer(before: str, now: str) -> bool:
    return bool(json.loads(before)["the local optimizer"] == json.loads(now)["the local optimizer"])


def compare(name: str, before: str, now: str) -> None:
    """Another version of PyTorch may have other options, so only those of both starts count."""
    old, new = json.loads(before), json.loads(now)
    changes = [f"{key} was {old[key]} and is now {new[key]}" for key in old if new.get(key, old[key]) != old[key]]
    if changes:
        warnings.warn(
            f"the script's settings differ from those that run {name!r} began with ({'; '.join(changes[:_SHOWN_MAX])}),"
            " and it continues with its stored rates and schedulers: pass a new stage= to apply the script's, which "
            "starts the data and the schedulers again, or change the rates inside the loop",
            OptimizerWarning,
            stacklevel=1,
        )


def _plain(options: Mapping[Any, Any], owner: str) -> Iterator[tuple[str, str]]:
    for key, value in options.items():
        is_setting = isinstance(key, str) and key not in _IGNORED and (key == "_milestones" or key[:1] != "_")
        if is_setting and (text := _text(value)) is not None:
            yield f"{key.lstrip('_')} of {owner}", text


def _text(value: Any) -> str | None:
    if isinstance(value, (int, float)) or (type(value) is torch.Tensor and value.numel() == 1):
        return str(value) if isinstance(value, bool) else f"{float(value):.12g}"
    if isinstance(value, (list, tuple, collections.Counter)):
        return f"({', '.join(str(_text(one)) for one in value)})"
    return str(value) if value is None or isinstance(value, str) else None
