"""``state_dict()`` and copies of an embedding module. They refer to the table and contain no rows."""

from __future__ import annotations

import contextvars
import json
import warnings
from typing import Any

import numpy as np
import torch

from evershard._torch.upload import chunks

#: True while `materialize` copies a model.
materializing = contextvars.ContextVar("materializing", default=False)


def warn_shared() -> None:
    """Warns that a deep copy or pickle is not a snapshot."""
    if not materializing.get():
        warnings.warn(
            "a copied or pickled model shares its weights on the cluster with the original, and has no worker "
            "or Optimizer: use evershard.torch.materialize(model) for an independent copy",
            stacklevel=1,
        )


def describe(table: Any, as_tensor: bool) -> Any:
    """Identifies a table: as a dict, or as JSON bytes for formats that store only tensors."""
    state = {"table": table.name, "number": table.number, "dim": table.dim}
    return torch.tensor(list(json.dumps(state).encode()), dtype=torch.uint8) if as_tensor else state


def reopen(table: Any, saved: Any) -> Any:
    """Checks the result of `describe`, and returns the table that has the name now.

    ``restore(tables=...)`` gives a table a new number, so a different number alone is not an error.
    """
    state = json.loads(bytes(saved.tolist())) if isinstance(saved, torch.Tensor) else saved
    if not isinstance(state, dict) or not {"table", "number", "dim"} <= state.keys():
        raise ValueError(f"this is not what an evershard.torch module saves: {state!r}")
    if state["table"] != table.name:
        raise ValueError(f"the state is of table {state['table']!r}, but the module has table {table.name!r}")
    current = table.cluster.table(table.name)
    if current.number != table.number:
        table = current.with_encoding(table.encoding)
    if state["dim"] != table.dim:
        raise ValueError(
            f"table {table.name!r} has dim {table.dim}, but had {state['dim']} in the saved state"
        )
    if state["number"] != table.number and table.name in table.cluster._catalog.dropped and not table.size():
        raise ValueError(
            f"table {table.name!r} was dropped and made anew: load its rows with cluster.restore()"
        )
    warnings.warn(
        "load_state_dict() restored no rows, because the state only names the tables: save and restore rows "
        "with cluster.checkpoint() and cluster.restore(), or save evershard.torch.materialize(model)",
        stacklevel=1,
    )
    return table


def assign(table: Any, weight: torch.Tensor) -> None:
    """Overwrites the first rows of a table. Optimizer state is kept, as in PyTorch."""
    for chunk in chunks(len(weight), table.dim):
        table.assign(np.r_[chunk], weight[chunk])
