"""Fills a plain model with the layers and rows that a run has in a checkpoint."""

from __future__ import annotations

import itertools
from collections.abc import Mapping
from typing import NamedTuple, TypedDict

import torch
from torch import nn

from evershard._run.stored import checkpointed, description, layers, saved, trailing_writes
from evershard._torch.layers import counters, find_members
from evershard._torch.model import filling, mapped
from evershard._torch.tables import KeyedRows, checkpoint_rows, plain_integer, plain_path, upload
from evershard._trailing_rows import TrailingRows
from evershard.cluster import Cluster


class _Described(TypedDict):
    """An embedding in the run's description."""

    table: str
    rows: int | None
    is_dynamic: bool


class _Weight(NamedTuple):
    """The embeddings that share one weight."""

    table: str
    size: int | None
    is_dynamic: bool
    #: By the key of the weight in the model's state.
    modules: dict[str, filling.PlainEmbedding]


def fill(model: nn.Module, url: str, checkpoint: str, namespace: str, name: str) -> None:
    """Compares the model with the run, and exports the rows, before it changes the model."""
    if find_members(model):
        raise ValueError("load() would overwrite this model's weights on a cluster with a checkpoint: pass a new one")
    with checkpointed.serving(url, checkpoint, namespace, name) as opened:
        cluster = opened.cluster
        stored = saved.fetch_layers(cluster, name, 0, own=list(model.parameters()))
        layout = description.read(cluster, name, model, stored)
        weights = _weights_of(model, layout["embeddings"])
        opened.restore({*layout["tables"]} - {one.table for one in weights})
        stored.update(_dense_layers(cluster, model, layout["tensors"]))
        _require_fit(model, weights, stored, name)
        with opened.exporting(one.table for one in weights) as exported:
            for weight in weights:
                _require_width(weight, exported[weight.table], name)
            for table, rows in trailing_writes.pending(cluster, name, opened.clock).items():
                exported[table] = KeyedRows(*TrailingRows.merged([rows, exported[table]]))
            empty = {
                one.table: opened.empty_table(one.table)
                for one in weights
                if one.size is not None and not checkpoint_rows.is_complete(exported[one.table], one.size)
            }
            for weight in weights:
                modules = list(dict.fromkeys(weight.modules.values()))
                if weight.size is None:
                    filling.fill_unbounded(modules, exported[weight.table])
                else:
                    rows = checkpoint_rows.assemble(exported[weight.table], weight.size, empty.get(weight.table))
                    filling.fill_bounded(modules, rows, stores_padding=not weight.is_dynamic)
    # The model's hooks see the loaded rows.
    layers.put(model, stored)


def _weights_of(model: nn.Module, embeddings: Mapping[str, _Described]) -> list[_Weight]:
    modules = {plain_path(model, path): (path, one) for path, one in model.named_modules(remove_duplicate=False)}
    weights: dict[torch.Tensor, _Weight] = {}
    for place, one in embeddings.items():
        path, module = modules.get(place, (place, None))
        table, size = one["table"], one["rows"]
        if not isinstance(module, filling.PlainEmbedding):
            raise ValueError(f"the model has no embedding {path!r} for table {table!r}: build the same model")
        if size is None and type(module) not in mapped.KINDS:
            raise ValueError(
                f"table {table!r} is unbounded, so a plain {type(module).__name__} cannot hold its rows: build "
                f"{path!r} as an nn.Embedding or nn.EmbeddingBag"
            )
        if size not in (None, plain_integer(module.num_embeddings)):
            raise ValueError(f"{path!r} has {module.num_embeddings} rows, but had {size}: build the same model")
        weight = weights.setdefault(module.weight, _Weight(table, size, one["is_dynamic"], {}))
        if (weight.table, weight.size) != (table, size):
            raise ValueError(f"{path!r} shares its weight, but had table {table!r} to itself: build the same model")
        weight.modules[layers.key_of(path, "weight")] = module
    return list(weights.values())


def _dense_layers(cluster: Cluster, model: nn.Module, tensors: Mapping[str, str]) -> dict[str, torch.Tensor]:
    """The entries of the state that ``dense=`` has put on the cluster. A tied one is there under its first key."""
    named = itertools.chain(model.named_parameters(remove_duplicate=False), model.named_buffers(remove_duplicate=False))
    own = {layers.plain_key(key): one for key, one in named}
    state = {}
    for key, name in tensors.items():
        tensor = cluster.tensor(name)
        values = counters.completed(tensor, upload.read_tensor(tensor))
        state[key] = values.round() if key in own and not own[key].is_floating_point() else values
    shared = {own[key]: values for key, values in state.items() if key in own}
    return state | {key: shared[one] for key, one in own.items() if one in shared}


def _require_fit(model: nn.Module, weights: list[_Weight], stored: Mapping[str, object], name: str) -> None:
    tables = {key for weight in weights for key in weight.modules}
    own = {key: one for key, one in layers.state_of(model).items() if layers.plain_key(key) not in tables}
    layers.require_fit(layers.shapes_of(own), layers.shapes_of(stored), f"run {name!r}")
    if any(isinstance(one, torch.Tensor) and one.is_meta for one in own.values()):
        raise ValueError("load() cannot fill layers on the meta device: build only the embeddings there")


def _require_width(weight: _Weight, exported: KeyedRows, name: str) -> None:
    for key, module in weight.modules.items():
        if module.embedding_dim != exported.rows.shape[1]:
            raise ValueError(
                f"{key!r} has dim {exported.rows.shape[1]} in run {name!r}, but {module.embedding_dim} in the model: "
                "build the same model"
            )
