"""Lets a plain model load the state of a converted one, if that has the rows.

The state keeps the entry that names each table, because that entry stops an evaluator or a restarted worker from
rolling the table back. PyTorch's embeddings ignore it instead.
"""

from __future__ import annotations

from typing import Any

from torch import nn

from evershard._torch.compat import patches
from evershard._torch.layers import decode, names_table


def install() -> None:
    """Overrides the loading method that PyTorch's embeddings inherit."""
    patches.wrap("load embedding", _load)
    patches.wrap("load bag", _load)


def _load(original: Any, self: Any, state_dict: Any, prefix: str, *args: Any, **kwargs: Any) -> None:
    key = prefix + "_extra_state"
    if key in state_dict and prefix + "weight" in state_dict and _is_unexpected_record(self, state_dict[key]):
        state_dict = {name: value for name, value in state_dict.items() if name != key}
    original(self, state_dict, prefix, *args, **kwargs)


def _is_unexpected_record(module: nn.Module, value: Any) -> bool:
    try:
        return type(module).set_extra_state is nn.Module.set_extra_state and names_table(decode(value))
    except ValueError:
        return False
