"""Wraps ``load_state_dict()``, which has no hook for all modules.

A plain model loads the state of a converted one, if that has the rows or a trainer has saved them with it.
The state keeps the entry that names each table, because that entry stops an evaluator or a restarted worker from
rolling the table back. PyTorch's embeddings ignore it instead.
"""

from __future__ import annotations

import copy
from typing import Any

from torch import nn

from evershard._torch.compat import patches
from evershard._torch.compat.interpreter import is_loading_hub_model
from evershard._torch.grad import local_layers
from evershard._torch.layers import decode, file_rows, loading_with, names_table
from evershard._torch.tables import checkpoint_rows, made_up


def install() -> None:
    """Overrides the loading method that PyTorch's embeddings inherit."""
    patches.wrap("load embedding", _load)
    patches.wrap("load bag", _load)
    patches.wrap("load module", _load_module)


def _load_module(original: Any, self: Any, state_dict: Any, strict: bool = True, *args: Any, **kwargs: Any) -> Any:
    local_layers.before_load(self, state_dict)
    with loading_with(strict):
        result = original(self, _with_saved_rows(self, state_dict, strict), strict, *args, **kwargs)
    local_layers.after_load(self)
    return result


def _with_saved_rows(model: nn.Module, state: Any, strict: bool) -> Any:
    """With ``strict=False``, a script may want only the layers, and then open the tables with `convert`."""
    found = [one for one in file_rows.references(model, state) if _is_unexpected_record(one.module, one.record)]
    if found := [one for one in found if strict or not one.module.weight.is_meta]:
        try:
            return _with_rows(state, found)
        except RuntimeError:
            # The file has no rows that fit, and PyTorch lists them as missing.
            if strict:
                raise
    return state


def _with_rows(state: Any, references: list[file_rows.Reference]) -> Any:
    sizes, state = {one.source: one.module.num_embeddings for one in references}, copy.copy(state)
    with checkpoint_rows.exporting(sizes) as found:
        weights = {source: checkpoint_rows.as_weight(*source, found[source], size) for source, size in sizes.items()}
    for one in references:
        state[one.prefix + "weight"], old = weights[one.source], one.module.weight
        if old.is_meta:
            new = nn.Parameter(weights[one.source].to(old.dtype), old.requires_grad)
            for tied in (other.module for other in references if other.module.weight is old):
                tied.weight = new
    return state


def _load(original: Any, self: Any, state_dict: Any, prefix: str, *args: Any, **kwargs: Any) -> None:
    key = prefix + "_extra_state"
    if key in state_dict and _is_unexpected_record(self, state_dict[key]):
        record = decode(state_dict[key])
        if prefix + "weight" in state_dict:
            state_dict = {name: value for name, value in state_dict.items() if name != key}
        # The rows of a record with an origin are in another part of a sharded file.
        elif "origin" not in record:
            made_up.remember(self.weight, record, is_certain=is_loading_hub_model())
    original(self, state_dict, prefix, *args, **kwargs)


def _is_unexpected_record(module: nn.Module, value: Any) -> bool:
    try:
        return type(module).set_extra_state is nn.Module.set_extra_state and names_table(decode(value))
    except ValueError:
        return False
