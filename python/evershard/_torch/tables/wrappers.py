"""Names tables independently of wrappers such as ``torch.compile``, which add a part to each module path."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Sequence
from typing import Any

from torch import nn
from torch.nn.parallel import DataParallel, DistributedDataParallel

from evershard._torch.compat.private import WRAPPED, children_of


def plain_path(model: nn.Module, path: str) -> str:
    """The path of a module, parameter or buffer as it would be without wrappers."""
    kept: list[str] = []
    parent: nn.Module | None = model
    for part in path.split("."):
        is_parallel = part == "module" and isinstance(parent, (DataParallel, DistributedDataParallel))
        if not is_parallel and part not in WRAPPED:
            kept.append(part)
        parent = None if parent is None else children_of(parent).get(part)
    return ".".join(kept)


def table_names(cluster: Any, name_of: Callable[[str], str], model: nn.Module, paths: Sequence[str]) -> list[str]:
    """The name on the cluster for each path.

    Versions up to 0.2.0 kept the wrappers in the name. Such a table is still found, also once the wrapper is gone.
    """
    existing = set(cluster.tables() if paths else ())
    pairs = [(name_of(path), name_of(plain_path(model, path))) for path in paths]
    uses, chosen = Counter(plain for _, plain in pairs), []
    for wrapped, plain in pairs:
        # A wrapper can have a weight of its own with the same name as one inside it.
        if wrapped in existing or uses[plain] > 1:
            chosen.append(wrapped)
        else:
            # An ordinary attribute may be called "module" too.
            chosen.append(former_name(plain, existing, WRAPPED))
    return chosen


def former_name(name: str, existing: Collection[str], wrappers: tuple = (*WRAPPED, "module")) -> str:
    """The existing name that has only `wrappers` more than `name`. It is `name` itself if that or none exists."""
    if name in existing:
        return name
    parts = name.split(".")
    found = (one for one in existing if [p for p in one.split(".") if p in parts or p not in wrappers] == parts)
    return min(found, default=name)


def tensor_names(cluster: Any, prefix: str, module: nn.Module, paths: Sequence[str]) -> list[str]:
    """`table_names` for the parameters or buffers of a `DenseParameters`."""
    return table_names(cluster, lambda path: f"{prefix}.{path}", module, paths)
