"""Finds the copies of the model that a script has made between opening its run and the first loop.

A restart makes such a copy again, but from trained weights. So the run keeps it from the first commit on, even if it
never changes, as a teacher does not. Tensors are recognized by shape and value, because a copy may have been copied
again.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any, NamedTuple

import torch
from torch import nn

from evershard._run.stored.differences import Differences
from evershard._run.values.kinds import PLAIN_TENSORS
from evershard._run.values.records import WEIGHT_MAX
from evershard._run.values.search import tensors_in
from evershard._run.values.slots import Slot
from evershard._torch.layers import Rows
from evershard._torch.tables import upload


class Copies(NamedTuple):
    """The result of `keep`."""

    #: The titles of the values with rows that are kept.
    kept: list[str]
    #: The slots that have a tensor with the shape of a table, each with that tensor and the table's module.
    rows: list[tuple[Slot, torch.Tensor, Rows]]

    def refuse_new(self, known: Collection[str], differences: Differences) -> None:
        """For copies that were made while the model lacked its layers. A restart writes back those in `known`."""
        for slot, tensor, module in self.rows:
            is_new = slot.title not in known and module.weight_handle.is_trained
            if is_new and upload.has_values(module.table, tensor.detach()):
                differences.stop(
                    "values",
                    f"has copied its model to {slot.title} before its first loop, where it is trained already",
                    "copy the initial model before Run(...), or the trained one inside a loop",
                )


def keep(model: nn.Module, owners: Sequence[tuple[Slot, Any]], has_read_rows: bool) -> Copies:
    """Makes the commits store the copies among `owners`, which are the slots of a search with their values."""
    tables = [one for one in model.modules() if isinstance(one, Rows) and has_read_rows]
    tensors = {slot: _dense(tensors_in(value) or ()) for slot, value in owners}
    rows = [
        (slot, tensor, module)
        for slot, found in tensors.items()
        for tensor in found
        for module in tables
        if tensor.shape == (module.num_embeddings, module.embedding_dim) and tensor.is_floating_point()
    ]
    with_rows = {slot for slot, _, _ in rows}
    holders = {slot.owner for slot in with_rows}
    layers: dict[torch.Size, list[torch.Tensor]] = {}
    for layer in _dense([*(one for one in model.parameters() if one.requires_grad), *model.buffers()]):
        layers.setdefault(layer.shape, []).append(layer)
    kept = []
    for slot, found in tensors.items():
        is_record = slot.owner in holders and slot.name.endswith("_extra_state")
        is_layer = any(_is_copy(one, layer) for one in found for layer in layers.get(one.shape, ()))
        if (slot in with_rows or is_record or is_layer) and sum(one.nbytes for one in found) < WEIGHT_MAX:
            slot.is_changed = True
            slot.owner.is_stale = True
            kept += [slot.title] * (slot in with_rows)
    return Copies(kept, rows)


def _dense(values: Sequence[Any]) -> list[torch.Tensor]:
    plain = (one for one in values if type(one) in PLAIN_TENSORS)
    return [one for one in plain if one.layout == torch.strided and not (one.is_meta or one.is_quantized)]


def _is_copy(tensor: torch.Tensor, layer: torch.Tensor) -> bool:
    """A ``state_dict()`` shares the memory of the layers."""
    is_comparable = tensor.data_ptr() != layer.data_ptr() and tensor.is_floating_point() == layer.is_floating_point()
    return is_comparable and torch.equal(tensor, layer.detach().to(tensor))
