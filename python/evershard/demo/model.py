"""The demo's recommender: embeddings on the servers, arithmetic in the worker.

A small DLRM crossed with NeuMF: six categorical features, each an embedding of `DIM` values (genre is a bag); all
pairwise dot products, next to the embeddings themselves, go through a multilayer perceptron to one logit.

Each feature has a table. The perceptron's layers are either local, for DDP, or dense tensors on the servers, so that
independent workers train one model.

Not here: where the data come from, and who runs the steps.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Optional

import numpy as np
import torch
from torch import nn

import evershard as es
from evershard.torch import DenseParameters, Embedding, EmbeddingBag

from evershard.demo.data import Ratings

FEATURES = ("user", "item", "age", "occupation", "hour", "genre")
DIM = 16
HIDDEN = 64
DROPOUT = 0.2
SEED = 7

EMBEDDING_LR = 0.05
EMBEDDING_DECAY = 0.1
DENSE_LR = 0.01


def create_tables(
    cluster: es.Cluster, prefix: str, encoding: str = "f32", seed: int = SEED, row_dtype: Optional[str] = None
) -> dict[str, es.Table]:
    """Creates (or finds) the tables of one training run; `prefix` keeps runs apart. Gradients travel in the encoding.

    With `row_dtype`, the tables store that type and use row-wise Adagrad.
    """
    optimizer = es.Adagrad(lr=EMBEDDING_LR, weight_decay=EMBEDDING_DECAY, rowwise=row_dtype is not None)
    tables = {}
    for number, name in enumerate(FEATURES):
        initializer = es.Normal(std=0.01, seed=seed * len(FEATURES) + number)
        table = cluster.create_table(f"{prefix}.{name}", DIM, optimizer, initializer, dtype=row_dtype or "f32")
        tables[name] = table.with_encoding(encoding)
    return tables


class Features(nn.Module):
    """Looks up all features. In a run, the lookups of one call share a round trip."""

    def __init__(self, tables: dict[str, es.Table]):
        super().__init__()
        self.embeddings = nn.ModuleDict({name: Embedding(table=tables[name]) for name in FEATURES if name != "genre"})
        self.genre = EmbeddingBag(table=tables["genre"], mode="mean")

    def forward(self, inputs: dict[str, Any]) -> torch.Tensor:
        """The result of `inputs_of` to ``float32[n, len(FEATURES), DIM]``."""
        rows = [embedding(inputs[name]) for name, embedding in self.embeddings.items()]
        return torch.stack([*rows, self.genre(*inputs["genre"])], dim=1)


class Recommender(nn.Module):
    """Ratings to logits. Constructing it draws the initial dense layers from the seed: the same in every worker.

    With `local`, the layers stay in this process and `dense` is None.
    """

    def __init__(
        self, tables: dict[str, es.Table], prefix: str, encoding: str = "f32", seed: int = SEED, local: bool = False
    ):
        super().__init__()
        pairs = len(FEATURES) * (len(FEATURES) - 1) // 2
        with torch.random.fork_rng():
            torch.manual_seed(seed)
            self.layers = nn.Sequential(
                nn.Linear(len(FEATURES) * DIM + pairs, HIDDEN), nn.ReLU(), nn.Dropout(DROPOUT), nn.Linear(HIDDEN, 1)
            )
        cluster = tables["user"].cluster
        self.dense = None if local else DenseParameters(
            self.layers, cluster, f"{prefix}.dense", optimizer=es.Adagrad(lr=DENSE_LR), gradient_encoding=encoding
        )
        self.features = Features(tables)
        self._pairs = torch.triu_indices(len(FEATURES), len(FEATURES), offset=1)

    def forward(self, ratings: Ratings) -> torch.Tensor:
        """Logits, ``float32[n]``."""
        stacked = self.features(inputs_of(ratings))
        dots = torch.bmm(stacked, stacked.transpose(1, 2))[:, self._pairs[0], self._pairs[1]]
        return self.layers(torch.cat([stacked.flatten(1), dots], dim=1)).squeeze(1)


def inputs_of(ratings: Ratings) -> dict[str, Any]:
    """The arguments of each embedding."""
    return {**{name: getattr(ratings, name) for name in FEATURES if name != "genre"}, "genre": ratings.genre_bags()}


def train_step(
    model: Recommender,
    batch: Ratings,
    end_step: Callable[[], None],
    acknowledged: Callable[[], None] = lambda: None,
    ddp: Optional[nn.parallel.DistributedDataParallel] = None,
) -> tuple[float, int]:
    """Pull, forward, backward, and `end_step`, which pushes; calls `acknowledged` after the pull and after the step.

    Gradients are summed over the batch, not averaged: a row's gradient then does not shrink with the batch size.
    They are also summed over the ranks of `ddp`, the model's wrapper.

    Returns the mean loss of the batch, and the rows moved: those pulled and those pushed.
    """
    model.train()
    logits = (model if ddp is None else ddp)(batch)
    acknowledged()
    loss = nn.functional.binary_cross_entropy_with_logits(logits, torch.from_numpy(batch.label), reduction="sum")
    (loss if ddp is None else loss * ddp.process_group.size()).backward()
    end_step()
    acknowledged()
    ids = {**inputs_of(batch), "genre": batch.genre_bags()[0]}
    return float(loss.detach()) / len(batch), 2 * sum(len(np.unique(one)) for one in ids.values())


def predict(model: Recommender, ratings: Ratings, batch: int = 2048) -> np.ndarray:
    """Scores of the ratings, ``float32[n]``; reads only."""
    model.eval()
    with torch.no_grad():
        scores = [
            model(ratings.take(np.arange(at, min(at + batch, len(ratings))))).numpy()
            for at in range(0, len(ratings), batch)
        ]
    return np.concatenate(scores)
