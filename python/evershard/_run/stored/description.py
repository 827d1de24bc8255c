"""Which weights of a run's model are on the cluster, and under which names. This is a stored format."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch import nn

from evershard import _notes
from evershard._local_state.table import StateTable
from evershard._run.stored import saved
from evershard._run.stored.layers import key_of, plain_key
from evershard._torch.layers import DenseParameters, Rows, counters, find_members
from evershard._torch.tables import plain_integer
from evershard.cluster import Cluster


def describe(name: str, model: nn.Module) -> dict[str, Any]:
    paths = {module: plain_key(path) for path, module in model.named_modules()}
    embeddings = {
        plain_key(path): {
            "table": one.table.name,
            "rows": one.num_embeddings,
            "padding": one.padding_idx,
            "is_dynamic": not one.stores_padding(),
        }
        for path, one in model.named_modules(remove_duplicate=False)
        if isinstance(one, Rows)
    }
    dense, tensors, excess = {}, {}, set()
    for one in find_members(model):
        if isinstance(one, DenseParameters) and one.module in paths:
            dense[paths[one.module]] = one.name
            names = {key: f"{one.name}.{plain_key(key)}" for key in one.shared_buffers.names}
            excess |= {of + counters.SUFFIX for of in names.values()} & {*one.cluster.tables()}
            names.update({key: tensor.name for key, tensor in one.tensors.items()})
            tensors.update({key_of(paths[one.module], key): tensor for key, tensor in names.items()})
    tables = sorted({*(one["table"] for one in embeddings.values()), *tensors.values(), *excess})
    return {"name": name, "tables": tables, "embeddings": embeddings, "dense": dense, "tensors": tensors}


def stored(cluster: Cluster, name: str) -> dict[str, Any]:
    """The one that belongs to the run's last commit."""
    return _notes.description(StateTable(cluster, name).read, lambda: saved.workers_of(cluster, name))


def read(cluster: Cluster, name: str, model: nn.Module, layers: Mapping[str, Any]) -> dict[str, Any]:
    """Release 0.4.0 stored none, so that of its runs follows from `model` and the default names."""
    if found := stored(cluster, name):
        return found
    embeddings = {
        plain_key(path): {"table": key_of(name, path).rstrip("."), "rows": _rows_of(one), "is_dynamic": False}
        for path, one in model.named_modules(remove_duplicate=False)
        if isinstance(one, (nn.Embedding, nn.EmbeddingBag, Rows)) and key_of(path, "weight") not in layers
    }
    tables = set(cluster.tables()) - {one["table"] for one in embeddings.values()}
    tensors = {one.removeprefix(f"{name}.dense."): one for one in tables if one.startswith(f"{name}.dense.")}
    return {"embeddings": embeddings, "dense": {"": f"{name}.dense"} if tensors else {}, "tensors": tensors}


def _rows_of(embedding: nn.Module) -> int | None:
    return plain_integer(embedding.num_embeddings)
