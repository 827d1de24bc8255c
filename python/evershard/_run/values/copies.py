"""Finds what a script has made from its model between opening its run and the first loop.

A restart makes it again, but from trained weights. So the run keeps it from the first commit on, even if it never
changes, as a teacher or a first score does not. Copies are recognized by shape and value, because a copy may have been
copied again. Other results are recognized by the lines that have used the model.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from typing import Any

import torch
from torch import nn

from evershard._run.stored.differences import Differences
from evershard._run.values import syntax
from evershard._run.values.encoding import WEIGHT_MAX
from evershard._run.values.kinds import PLAIN_TENSORS, Kind
from evershard._run.values.records import DATA
from evershard._run.values.search import tensors_in
from evershard._run.values.slots import Slot
from evershard._run.values.watching import Watcher
from evershard._torch.layers import Rows
from evershard._torch.tables import upload

#: A slot that has a tensor with the shape of a table, with that tensor and the table's module.
RowCopy = tuple[Slot, torch.Tensor, Rows]


def refuse_new(rows: Iterable[RowCopy], known: Collection[str], differences: Differences) -> None:
    """For copies that were made while the model lacked its layers. A restart writes back those in `known`."""
    for slot, tensor, module in rows:
        is_new = slot.title not in known and module.weight_handle.is_trained
        if is_new and upload.has_values(module.table, tensor.detach()):
            cause = f"has copied its model to {slot.title} before its first loop, where it is trained already"
            remedy = "copy the initial model before Run(...), or the trained one inside a loop"
            differences.stop("values", cause, remedy)


def keep(model: nn.Module, owners: Sequence[tuple[Slot, Any]], has_read_rows: bool) -> list[RowCopy]:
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
    layers = _dense([*(one for one in model.parameters() if one.requires_grad), *model.buffers()])
    by_shape = {shape: [one for one in layers if one.shape == shape] for shape in {one.shape for one in layers}}
    for slot, found in tensors.items():
        is_record = slot.owner in holders and slot.name.endswith("_extra_state")
        is_layer = any(_is_copy(one, layer) for one in found for layer in by_shape.get(one.shape, ()))
        if (slot in with_rows or is_record or is_layer) and sum(one.nbytes for one in found) < WEIGHT_MAX:
            slot.is_changed = slot.owner.is_stale = slot.is_from_model = True
    return rows


def keep_results(watcher: Watcher, lines: Collection[tuple[str, int]]) -> None:
    """Makes the commits store what the calls on these lines of the script have computed."""
    by_file = {file: {line for path, line in lines if path == file} for file, _ in lines}
    made = {key for file, some in by_file.items() for key in syntax.of_file(file).made_by(some)}
    for slot in watcher.slots():
        holder = slot.owner.holder
        is_made = any((scope, slot.name) in made for scope in holder.scopes[: 1 if holder.has_variables else None])
        if not is_made or slot.name in slot.owner.temporaries or not holder.is_own:
            continue
        inner = slot.entries or (watcher.by_label.get(f"{holder.label}.{slot.name}") if slot.traits.is_own else None)
        # An object or a dict with a score may also have options, such as a patience.
        parts = [one for one in inner.slots.values() if one and one.traits.of not in (int, bool)] if inner else [slot]
        for one in parts if slot.traits.kind is not Kind.MODULE and not slot.traits.is_data else ():
            is_owner = one.is_watched or one.traits.kind is Kind.SCALAR
            if one.traits.kind in DATA and is_owner and one.first is not None:
                one.is_changed = one.owner.is_stale = one.is_from_model = True


def _dense(values: Sequence[Any]) -> list[torch.Tensor]:
    plain = (one for one in values if type(one) in PLAIN_TENSORS)
    return [one for one in plain if one.layout == torch.strided and not (one.is_meta or one.is_quantized)]


def _is_copy(tensor: torch.Tensor, layer: torch.Tensor) -> bool:
    """A ``state_dict()`` shares the memory of the layers."""
    is_comparable = tensor.data_ptr() != layer.data_ptr() and tensor.is_floating_point() == layer.is_floating_point()
    return is_comparable and torch.equal(tensor, layer.detach().to(tensor))
