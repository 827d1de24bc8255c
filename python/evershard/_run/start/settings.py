"""The settings that a script gives its optimizers and schedulers, which a restart compares with the first start's."""

from __future__ import annotations

import collections
import json
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch

from evershard._run.start.parts import Parts
from evershard._torch.optim import Optimizer
from evershard._torch.tables import rules

#: These follow from other settings, or do not affect the result.
_IGNORED = {"params", "param_names", "initial_lr", "base_lrs", "foreach", "fused", "capturable", "verbose"}
_SHOWN_MAX = 4
_NUMBERS = re.compile(r"[-+\d.e(), ]+")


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


def compare(parts: Parts, before: str, now: str, is_resized: bool) -> str:
    """Returns those that the run stores from now on. Only the options of both starts count, as PyTorch may add some."""
    old = json.loads(before)
    new = json.loads(now)
    changed = [key for key in old if new.get(key, old[key]) != old[key]]
    changes = "; ".join(f"{key} was {old[key]} and is now {new[key]}" for key in changed[:_SHOWN_MAX])
    if changed and is_resized and all(_NUMBERS.fullmatch(old[key] + new[key]) for key in changed):
        # A script may derive its rates and their schedule from the number of ranks.
        parts.say(f"has another number of ranks, and continues with its stored rates and schedulers ({changes})")
        return now
    if changed:
        remedy = (
            "use another name for another experiment. A new stage= applies the script's settings to these weights, and "
            "starts the data and the schedulers again. Or change the rates inside the loop"
        )
        parts.differences.stop("settings", f"has other stored settings than the script ({changes})", remedy)
    return before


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
