"""Gives the embeddings of a plain model the rows of a table, so that it equals the result of `materialize`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeAlias

import torch
from torch import nn

from evershard._torch.model import mapped
from evershard._torch.tables import KeyedRows, plain_integer

PlainEmbedding: TypeAlias = nn.Embedding | nn.EmbeddingBag


def fill_bounded(modules: Sequence[PlainEmbedding], rows: torch.Tensor, stores_padding: bool) -> None:
    """`modules` share one weight. One on the meta device is replaced by `rows`."""
    weight = modules[0].weight
    if modules[0].padding_idx is not None and not stores_padding:
        rows[modules[0].padding_idx] = 0
    if weight.is_meta:
        weight = nn.Parameter(rows.to(weight.dtype), weight.requires_grad)
        for module in modules:
            module.weight = weight
    else:
        # The weight's memory may be a file that is mapped read-only.
        weight.data = rows.to(weight.device, weight.dtype)


def fill_unbounded(modules: Sequence[PlainEmbedding], found: KeyedRows) -> None:
    """Turns `modules`, which share one weight, into `Mapped` ones."""
    weight = modules[0].weight
    device = torch.device("cpu") if weight.is_meta else weight.device
    ids, values = mapped.ordered(found)
    ids = ids.to(device)
    rows = nn.Parameter(values.to(device, weight.dtype), weight.requires_grad)
    for module in modules:
        module.num_embeddings = None
        module.embedding_dim = plain_integer(module.embedding_dim)
        module.padding_idx = plain_integer(module.padding_idx)
        mapped.take_over(module, ids, rows)
