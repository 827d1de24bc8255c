"""Looks up all features of a TorchRec collection together. It does not import TorchRec.

TorchRec's own ``forward`` calls a module for each feature. On a device, each call costs a copy or a wait.
"""

from __future__ import annotations

import copy
import sys
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn

from evershard._torch.compat.private import eager, has_call_hooks
from evershard._torch.device import download
from evershard._torch.layers.lookahead import Lookahead
from evershard._torch.layers.modules import Embedding, EmbeddingBag, look_up_each
from evershard._torch.layers.rows import ids_of
from evershard.timing import Span

_COLLECTIONS = "torchrec.modules.embedding_modules"


class Feature(NamedTuple):
    """The arguments of a bag with ``include_last_offset``. Only the weights may be on a device."""

    ids: np.ndarray
    offsets: np.ndarray
    weights: torch.Tensor | None


def split_features(batch: Any, is_weighted: bool) -> dict[str, Feature]:
    """The features of a ``KeyedJaggedTensor``, with at most one wait for its device."""
    ids, offsets = (ids_of(one)[0] for one in download([batch.values(), batch.offsets()]))
    bounds = np.cumsum([0, *batch.stride_per_key()])
    ends = offsets[bounds]
    weights = batch.weights()[ends[0] : ends[-1]].split(np.diff(ends).tolist()) if is_weighted else [None] * len(ends)
    return {
        name: Feature(ids[ends[at] : ends[at + 1]], offsets[bounds[at] : bounds[at + 1] + 1] - ends[at], weights[at])
        for at, name in enumerate(batch.keys())
    }


class CollectionLookahead(Lookahead):
    """Replaces the ``forward`` attribute of a collection. That of its class runs wherever the result could differ."""

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        inputs = (*args, *kwargs.values())
        output = _forward(self, inputs[0]) if len(inputs) == 1 and (args or "features" in kwargs) else None
        return super().__call__(*args, **kwargs) if output is None else output


@eager
def _forward(owner: Lookahead, batch: Any) -> Any:
    """The collection's output, or None if it needs its own ``forward``."""
    collection: Any = owner.module
    torchrec: Any = sys.modules.get(_COLLECTIONS)
    # Early versions lack this function.
    if not hasattr(torchrec, "process_pooled_embeddings") or type(batch) is not torchrec.KeyedJaggedTensor:
        return None
    if getattr(type(collection).forward, "__globals__", None) is not vars(torchrec):
        return None
    with Span("lookup"):
        has_bags = isinstance(collection, torchrec.EmbeddingBagCollection)
        modules = (collection.embedding_bags if has_bags else collection.embeddings).values()
        weights = batch.weights_or_none() if has_bags and collection._is_weighted else None
        has_ids = batch.values().dtype in (torch.int64, torch.int32)
        if not has_ids or not all(_is_plain(one, weights) for one in modules):
            return None
        # Its methods store their results in it, and ``to()`` does not move all of them.
        batch = copy.copy(batch)
        features = _features(batch, has_bags and collection._is_weighted)
    if features is None:
        return None
    lookups = [(module, name) for module, names in zip(modules, collection._feature_names) for name in names]
    with owner.expecting({name: feature.ids for name, feature in features.items()}):
        if has_bags:
            outputs = look_up_each([(module, features[name]) for module, name in lookups])
        else:
            # Each needs an autograd node of its own, because a model under DDP may use only some of them.
            outputs = [module(features[name].ids) for module, name in lookups]
    finish = _keyed_tensor if has_bags else _jagged_tensors
    return finish(torchrec, collection, batch, [name for _, name in lookups], [one.float() for one in outputs])


def _is_plain(module: nn.Module, weights: torch.Tensor | None) -> bool:
    """Whether calling it is a lookup on the cluster that nothing observes, and that changes no row."""
    if getattr(module.forward, "__func__", None) not in (Embedding.forward, EmbeddingBag.forward):
        return False
    has_dtype = weights is None or weights.dtype is module.weight_handle.like.dtype
    return has_dtype and module.max_norm is None and not has_call_hooks(module)


def _features(batch: Any, is_weighted: bool) -> dict[str, Feature] | None:
    """Those that ``batch.to_dict()`` has. None if the sizes of the batch do not add up."""
    # The batch keeps the result of that method, and the program may have changed it.
    if (kept := vars(batch).get("_jt_dict")) is not None:
        tensors = download([tensor for one in kept.values() for tensor in (one.values(), one.offsets())])
        if any(one.dim() != 1 or one.is_floating_point() for one in tensors):
            return None
        if is_weighted and any(one.weights_or_none() is None for one in kept.values()):
            return None
        return {
            name: Feature(ids_of(ids)[0], ids_of(offsets)[0], one.weights() if is_weighted else None)
            for (name, one), ids, offsets in zip(kept.items(), tensors[::2], tensors[1::2])
        }
    shape = batch.values().shape
    if len(shape) != 1 or (is_weighted and batch.weights().shape != shape):
        return None
    features = split_features(batch, is_weighted)
    sizes = [len(one.ids) for one in features.values()]
    return features if sum(sizes) == shape[0] and sizes == [one.offsets[-1] for one in features.values()] else None


def _keyed_tensor(torchrec: Any, collection: Any, batch: Any, names: list[str], outputs: list[torch.Tensor]) -> Any:
    samples = torchrec.reorder_inverse_indices(batch.inverse_indices_or_none(), names)
    values = torchrec.process_pooled_embeddings(outputs, samples)
    return torchrec.KeyedTensor(collection._embedding_names, collection._lengths_per_embedding, values)


def _jagged_tensors(torchrec: Any, collection: Any, batch: Any, names: list[str], outputs: list[torch.Tensor]) -> Any:
    keys, given = [key for keys in collection._embedding_names_by_table for key in keys], batch.to_dict()
    return {
        key: torchrec.JaggedTensor(rows, one.values() if collection._need_indices else None, one.lengths())
        for key, one, rows in zip(keys, map(given.get, names), outputs)
    }
