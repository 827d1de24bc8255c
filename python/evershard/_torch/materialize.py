"""Turns a model with weights on the cluster into an independent PyTorch model."""

from __future__ import annotations

import copy
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from torch import nn

from evershard._torch.dense import DenseParameters
from evershard._torch.dense_layer import layers_of
from evershard._torch.lookahead import Lookahead
from evershard._torch.member import NO_CONTEXT
from evershard._torch.modules import Embedding, EmbeddingBag, EmbeddingGroup, arguments_of
from evershard._torch.rows import Rows
from evershard._torch.state import materializing
from evershard._torch.upload import chunks


class LocalGroup(nn.Module):
    """An `EmbeddingGroup` after `materialize`."""

    embeddings: nn.ModuleDict

    def forward(self, inputs: Mapping[str, Any]) -> dict[str, torch.Tensor]:
        outputs = {}
        for name, value in inputs.items():
            arguments = arguments_of(value, isinstance(self.embeddings[name], nn.EmbeddingBag))
            outputs[name] = self.embeddings[name](
                *(a if a is None else torch.as_tensor(a) for a in arguments)
            )
        return outputs


def materialize(model: nn.Module) -> nn.Module:
    """Returns a copy of the model with the cluster's current weights as ordinary parameters.

    The copy needs no cluster. Tied weights stay tied. Pause training first if the copy must be consistent.

    Raises:
        ValueError: a module has no ``num_embeddings``, or overrides an embedding's ``forward``.
    """
    token = materializing.set(True)
    try:
        plain = copy.deepcopy(model)
    finally:
        materializing.reset(token)
    modules: list[Any] = list(plain.modules())
    with torch.no_grad():
        for dense in {layer.dense for module in modules for layer in layers_of(module)}:
            dense.pull()
    weights: dict[tuple, nn.Parameter] = {}
    for module in modules:
        for layer in layers_of(module):
            values = {name: getattr(module, name) for name in layer.numbers}
            layer.remove()
            for name, number in layer.numbers.items():
                parameter = nn.Parameter(values[name], layer.dense._handles[number].requires_grad)
                setattr(module, name, weights.setdefault((layer.dense, number), parameter))
        for name, value in list(vars(module).items()):
            if isinstance(value, (Lookahead, DenseParameters)) or name == "_cluster_buffers":
                delattr(module, name)
        if isinstance(module, Rows):
            _restore_embedding(module, weights)
        elif type(module) is EmbeddingGroup:
            module.__class__ = LocalGroup  # type: ignore[assignment]
        elif "_plain_class" in vars(type(module)):
            module.__class__ = module._plain_class
    return plain


def _restore_embedding(module: Any, weights: dict[tuple, nn.Parameter]) -> None:
    table, rows, handle = module.table, module.num_embeddings, module._handle
    if rows is None or type(module).forward not in (Embedding.forward, EmbeddingBag.forward):
        raise ValueError(
            f"the module of table {table.name!r} has no num_embeddings or a custom forward, so PyTorch has no "
            "equivalent: read its rows with table.export()"
        )
    zero_row = None if module._is_converted else module.padding_idx
    key = (table.cluster, table.number, rows, zero_row, handle.dtype, handle.device)
    if key not in weights:
        values = handle.new_empty(rows, table.dim)
        for chunk in chunks(rows, table.dim):
            values[chunk] = torch.from_numpy(table.pull(np.r_[chunk]))
        if zero_row is not None:
            values[zero_row] = 0
        weights[key] = nn.Parameter(values, handle.requires_grad)
    for name in ("table", "lr", "_handle", "_is_converted", *NO_CONTEXT):
        vars(module).pop(name, None)
    module.__class__ = nn.Embedding if isinstance(module, Embedding) else nn.EmbeddingBag
    module.weight = weights[key]
