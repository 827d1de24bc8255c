"""TorchRec's collections with their tables on the cluster. This is the only module that imports TorchRec."""

from __future__ import annotations

from typing import Any

import torch
import torchrec  # type: ignore

from evershard._torch.compat.private import eager
from evershard._torch.grad import is_spawning, run
from evershard._torch.layers import copies, requests_for, split_features
from evershard._torch.model.conversion import move
from evershard.timing import Span


def _reduce(collection: Any, protocol: Any) -> Any:
    """A copy is TorchRec's own collection."""
    if is_spawning() or "plain_class" not in vars(type(collection)):
        return object.__reduce_ex__(collection, protocol)
    return copies.reduce_to(collection, collection.plain_class, collection.__getstate__(), protocol)


class EmbeddingBagCollection(torchrec.EmbeddingBagCollection):
    """Maps a ``KeyedJaggedTensor`` to a ``KeyedTensor`` of pooled rows, in one round trip.

    `tables`, `is_weighted` and `device` are TorchRec's. The other arguments are those of `convert`. A table
    has its config's name, after ``<name>.`` if `name` is given. The servers generate TorchRec's uniform
    initial rows; a custom ``init_fn`` runs locally, and its result is uploaded.

    It sends the rows of all its features to a device in one copy. So does a collection that `convert` has converted,
    unless that has a custom ``forward``, or a table that is local or has ``max_norm`` or module hooks. It then takes a
    copy or a wait for each feature.
    """

    plain_class = torchrec.EmbeddingBagCollection
    __class__ = copies.PickledClass()
    __reduce_ex__ = _reduce

    def __init__(
        self,
        tables: list[Any],
        is_weighted: bool = False,
        device: Any = None,
        *,
        cluster: Any,
        optimizer: Any = None,
        name: str = "",
        seed: int = 0,
        consistency: str = "leader",
        max_staleness_ms: int | None = None,
    ):
        super().__init__(tables, is_weighted, torch.device("meta"))
        _move(self, device, cluster, optimizer, name, seed, (consistency, max_staleness_ms))
        # `forward` knows its lookups in advance and needs no `Lookahead`.
        self.__dict__.pop("forward", None)

    @eager
    def forward(self, features: Any) -> Any:
        """As in TorchRec."""
        arguments = split_features(features, self.is_weighted())
        lookups, training, names = [], [], []
        for config, bag in zip(self.embedding_bag_configs(), self.embedding_bags.values()):
            for name in config.feature_names:
                lookups.append((bag, arguments[name]))
                training.append(bag.training)
                names.append(name.partition("@")[0])
        with Span("lookup"):
            pooled = run(requests_for(lookups), training)
        if features.inverse_indices_or_none() is not None:
            samples = dict(zip(*features.inverse_indices()))
            pooled = [rows[samples[name]] for rows, name in zip(pooled, names)]
        return torchrec.KeyedTensor(
            self._embedding_names, self._lengths_per_embedding, torch.cat(pooled, 1).float()
        )


class EmbeddingCollection(torchrec.EmbeddingCollection):
    """Maps a ``KeyedJaggedTensor`` to one ``JaggedTensor`` of rows per feature, in one round trip.

    `need_indices` is TorchRec's. See `EmbeddingBagCollection` for the other arguments.
    """

    plain_class = torchrec.EmbeddingCollection
    __class__ = copies.PickledClass()
    __reduce_ex__ = _reduce

    def __init__(
        self,
        tables: list[Any],
        device: Any = None,
        need_indices: bool = False,
        *,
        cluster: Any,
        optimizer: Any = None,
        name: str = "",
        seed: int = 0,
        consistency: str = "leader",
        max_staleness_ms: int | None = None,
    ):
        super().__init__(tables, torch.device("meta"), need_indices)
        _move(self, device, cluster, optimizer, name, seed, (consistency, max_staleness_ms))


def _move(collection: Any, device: Any, cluster: Any, optimizer: Any, name: str, seed: int, terms: Any) -> None:
    prefix = f"{name}." if name else ""
    move(collection, cluster, optimizer, lambda path: prefix + path.partition(".")[2], seed, set(), "resume", terms)
    collection._device = torch.device("cpu" if device is None else device)
    collection.to(collection._device)
