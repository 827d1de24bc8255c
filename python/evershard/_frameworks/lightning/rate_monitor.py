"""Lets Lightning's ``LearningRateMonitor`` label the groups of an `Optimizer`.

A table's group has the ``name`` of the script's group, because scripts select groups by it. The monitor refuses equal
names, so it sees the table's group under its own label for a group without a name, such as ``pg1``.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from evershard._torch.compat import patches


def watch() -> None:
    """Does nothing unless the script has imported Lightning."""
    for name in ("rate labels", "rate labels of the unified package"):
        patches.wrap(name, _label)


def _label(original: Any, monitor: Any, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
    groups: Sequence[Any] = list(optimizer.param_groups)
    names = [group["name"] for group in groups if "name" in group]
    tables = [group for group in groups if hasattr(group, "differing_keys")]
    before = [(group, dict(group), group.differing_keys) for group in tables]
    try:
        for at, group in enumerate(tables, 1):
            group.differing_keys = ()
            if names.count(group.get("name")) > 1:
                group["name"] = f"pg{at}"
        return original(monitor, optimizer, *args, **kwargs)
    finally:
        for group, entries, differing in before:
            group.update(entries)
            group.differing_keys = differing
