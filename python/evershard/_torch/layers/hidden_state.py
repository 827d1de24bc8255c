"""Adds to a job's local state what the modules of other libraries leave out of their ``state_dict()``."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch import nn

from evershard._torch.compat import collisions, local_state, patches
from evershard._torch.layers.state import local_only


def watch() -> None:
    """Wraps the libraries that the script has imported so far. Other states than a job's stay as they were."""
    patches.wrap("save collisions", _save_history)
    patches.wrap("load collisions", _load_history)


def _save_history(original: Callable[..., None], module: nn.Module, state: Any, prefix: str, *args: Any) -> None:
    original(module, state, prefix, *args)
    if local_only.get() and hasattr(state, local_state.METADATA):
        getattr(state, local_state.METADATA)[prefix[:-1]][collisions.KEY] = collisions.history_of(module)


def _load_history(
    original: Callable[..., None], module: nn.Module, state: Any, prefix: str, metadata: dict[str, Any], *args: Any
) -> None:
    original(module, state, prefix, metadata, *args)
    if collisions.KEY in metadata:
        collisions.set_history(module, metadata[collisions.KEY])
