"""Finds the parts of a model that have weights on the cluster."""

from __future__ import annotations

from torch import nn

from evershard._torch.grad import Member
from evershard._torch.layers import restarts, ties
from evershard._torch.layers.dense_layer import layers_of
from evershard._torch.layers.rows import Rows


def find_members(model: nn.Module) -> list[Member]:
    """The model's embedding modules and `DenseParameters`."""
    members: list[Member] = []
    for module in model.modules():
        if isinstance(module, Rows):
            members.append(module)
        members.extend(layer.dense for layer in layers_of(module))
    return list(dict.fromkeys(members))


def members_of(model: nn.Module) -> list[Member]:
    """As `find_members`, for a model that is about to be trained. There must be some."""
    members = find_members(model)
    if not members:
        raise ValueError(f"the model has no weights on a cluster: {_remedy_for(model)}")
    restarts.watch(model, members)
    return members


def _remedy_for(model: nn.Module) -> str:
    embeddings = {path: one for path, one in model.named_modules() if isinstance(one, (nn.Embedding, nn.EmbeddingBag))}
    tied = {path: ties.tied_to(model, one.weight) for path, one in embeddings.items()}
    if tied and all(tied.values()):
        path, (name, *_) = next(iter(tied.items()))
        return (
            f"embedding {path!r} is tied to {name!r}, which reads all of its rows in each step, so it stays local, and "
            f"no other embedding can become a table. Train this model without Evershard, or untie it: "
            f"{ties.how_to_untie(model, name)}"
        )
    if embeddings:
        return "call evershard.torch.convert() first, and check that no embedding is excluded or stays local"
    return (
        "only an nn.Embedding or nn.EmbeddingBag becomes a table, so replace a table that is an nn.Parameter by "
        "nn.Embedding.from_pretrained(values, freeze=False), and table[ids] by table(ids)"
    )
