"""Refuses a ``load_state_dict()`` that would separate the rows and layers of independent workers."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import nn

from evershard._run.stored import layers
from evershard._torch.layers import Rows, layers_of


def check_load(name: str, module: nn.Module, state: Mapping[str, Any], is_shared: bool) -> None:
    """Precedes any change. With `is_shared`, other workers may have trained the tables, so nothing can be undone."""
    given = {layers.plain_key(key): one for key, one in state.items()}
    modules = list(module.named_modules(remove_duplicate=False))

    def changes(path: str, current: Mapping[str, Any]) -> bool:
        pairs = ((given.get(layers.key_of(path, key)), one) for key, one in current.items())
        tensors = ((new, old) for new, old in pairs if isinstance(new, torch.Tensor) and isinstance(old, torch.Tensor))
        return any(not torch.equal(new.to(old), old) for new, old in tensors)

    def refuse(reason: str) -> None:
        raise RuntimeError(
            f"load_state_dict() has changed nothing in run {name!r}, because {reason}: load the state into "
            "run.materialize() to evaluate it, pass it to a new run as start_from=, or use cluster.restore() or "
            "table.assign()"
        )

    for path, layer in ((path, layer) for path, one in modules for layer in layers_of(one)):
        layer.dense.prepare_tensors()
        if changes(path, layer.pull()):
            refuse("it cannot load the dense= layers together with the rows")
    tables = [path for path, one in modules if isinstance(one, Rows)]
    if is_shared and any(layers.key_of(path, key) in given for path in tables for key in ("weight", "rows")):
        refuse("the other independent workers would continue with their own state")
