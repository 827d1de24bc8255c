"""Keeps the part of TorchRec's managed collisions that their ``state_dict()`` lacks. It does not import TorchRec.

An ``MCHManagedCollisionModule`` collects the ids of ``eviction_interval`` steps, and then decides which ids own rows.
Its state has the owners, but neither those ids nor the step of the last decision. So a restarted module would decide at
other steps, from other ids.

A job's local state has them in the module's metadata, under `KEY`. The keys of the state stay those of the model, and
a release that does not know this entry ignores it.
"""

from __future__ import annotations

from typing import Any

import torch

KEY = "collision_history"
_NUMBERS = (
    "_current_iter",
    "_last_eviction_iter",
    "_input_history_buffer_size",
    "_current_history_buffer_offset",
    "_evicted",
)


def history_of(module: Any) -> dict[str, Any]:
    """Its buffers are cut to their used part, because the rest is uninitialized."""
    history = {name: getattr(module, name) for name in _NUMBERS}
    if module._input_history_buffer_size >= 0:
        used = module._current_history_buffer_offset
        history["ids"] = module._history_accumulator[:used]
        history["columns"] = {name: values[:used] for name, values in module._history_metadata.items()}
    if module._evicted:
        history["evicted"] = module._evicted_emb_indices
    return history


def set_history(module: Any, history: dict[str, Any]) -> None:
    """Takes the result of `history_of`, which may be that of this module."""

    def padded(values: torch.Tensor) -> torch.Tensor:
        buffer = torch.zeros(module._input_history_buffer_size, dtype=values.dtype, device=module.device)
        buffer[: len(values)] = values
        return buffer

    vars(module).update({name: history[name] for name in _NUMBERS})
    if "ids" in history:
        module._history_accumulator = padded(history["ids"])
        for name, values in history["columns"].items():
            module._history_metadata[name] = padded(values)
            module.register_buffer(f"_history_{name}", module._history_metadata[name], persistent=False)
    if "evicted" in history:
        module._evicted_emb_indices = history["evicted"].to(module._mch_remapped_ids_mapping.device, copy=True)
