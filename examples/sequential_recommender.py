"""Predicts each user's next film with a small transformer, a sampled softmax and its logQ correction.

    python examples/sequential_recommender.py                      (MovieLens 100k, as the demo downloads it)
    python examples/sequential_recommender.py ml-1m/ratings.dat    (or u.data, or ratings.csv)
    python examples/sequential_recommender.py --plain              (the same model and rule in plain PyTorch)

Each user's last film is held out, and is ranked among all films that the user has not rated. With --endpoints, kill it
at any point and start it again.
"""

from __future__ import annotations

import argparse
import re
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader

import evershard as es
import evershard.torch as est
from evershard.demo import data

LENGTH, DIM, BATCH, NEGATIVES, K = 30, 32, 128, 256, 10
TABLE_RATE, LAYER_RATE = 0.1, 0.003
#: Takes ids, and returns the probability of drawing each.
Frequencies = Callable[[torch.Tensor], torch.Tensor]


class Films(NamedTuple):
    """They are numbered from 1, and 0 pads a short history on the left."""

    total: int
    #: Pieces of the histories, each of `LENGTH` films and the one that follows.
    windows: torch.Tensor
    #: By user: the films before the held-out one, the last `LENGTH` of those, and that film.
    seen: list[np.ndarray]
    recent: torch.Tensor
    held_out: torch.Tensor


def read_ratings(path: Path | None) -> np.ndarray:
    """User, film, stars and time. GroupLens separates them by tabs, by "::", or by commas below a header."""
    if path is None:
        return data.history()
    with path.open() as file:
        lines = (re.sub("::|,", " ", line) for line in file if line[:1].isdigit())
        return np.loadtxt(lines, ndmin=2).astype(np.int64)


def prepare(ratings: np.ndarray) -> Films:
    def padded(films: np.ndarray, length: int) -> np.ndarray:
        return np.pad(films[-length:], (max(length - len(films), 0), 0))

    ratings = ratings[np.lexsort((ratings[:, 3], ratings[:, 0]))]
    known, numbers = np.unique(ratings[:, 1], return_inverse=True)
    histories = np.split(numbers + 1, np.flatnonzero(np.diff(ratings[:, 0])) + 1)
    histories = [films for films in histories if len(films) > 2]
    seen = [films[:-1] for films in histories]
    windows = [padded(films[:end], LENGTH + 1) for films in seen for end in range(len(films), 1, -LENGTH)]
    recent = np.stack([padded(films, LENGTH) for films in seen])
    held_out = torch.tensor([films[-1] for films in histories])
    return Films(len(known), torch.from_numpy(np.stack(windows)), seen, torch.from_numpy(recent), held_out)


class Model(nn.Module):
    def __init__(self, films: int):
        super().__init__()
        self.item = nn.Embedding(films + 1, DIM, padding_idx=0)
        nn.init.normal_(self.item.weight[1:], std=0.05)
        self.position = nn.Parameter(0.05 * torch.randn(LENGTH, DIM))
        self.block = nn.TransformerEncoderLayer(DIM, 1, 2 * DIM, dropout=0.1, batch_first=True, norm_first=True)
        self.norm = nn.LayerNorm(DIM)

    def queries(self, history: torch.Tensor) -> torch.Tensor:
        """For each position, the vector whose product with a film's row scores that film as the next."""
        mask = nn.Transformer.generate_square_subsequent_mask(LENGTH)
        return self.norm(self.block(self.item(history) + self.position, mask, is_causal=True))

    def forward(self, windows: torch.Tensor, negatives: torch.Tensor, frequencies: Frequencies) -> torch.Tensor:
        """The loss. Popular films are drawn more often, so a negative's logit loses the log of its expected count."""
        is_real = windows[:, :-1] > 0
        queries, targets = self.queries(windows[:, :-1])[is_real], windows[:, 1:][is_real]
        right = (queries * self.item(targets)).sum(1, keepdim=True)
        wrong = queries @ self.item(negatives).T - (len(negatives) * frequencies(negatives)).log()
        logits = torch.cat([right, wrong.masked_fill(negatives == targets[:, None], -torch.inf)], 1)
        return -logits.log_softmax(1)[:, 0].mean()


def report(epoch: int, ranks: np.ndarray) -> None:
    hits = ranks < K
    print(f"epoch {epoch}: recall@{K} {hits.mean():.4f}, NDCG@{K} {(hits / np.log2(ranks + 2)).mean():.4f}", flush=True)


@torch.no_grad()
def last_queries(model: Model, films: Films) -> torch.Tensor:
    return torch.cat([model.eval().queries(some)[:, -1] for some in films.recent.split(1024)])


def adam(parameters: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
    return torch.optim.Adam(parameters, lr=LAYER_RATE)


def train(cluster: es.Cluster, name: str, films: Films, epochs: int) -> None:
    model, loader = Model(films.total), DataLoader(films.windows, BATCH, shuffle=True)

    def frequencies(ids: torch.Tensor) -> torch.Tensor:
        return est.frequencies(model.item, ids)

    with est.Run(cluster, name, model, es.Adagrad(lr=TABLE_RATE), local=adam) as run:
        for epoch in run.epochs(epochs, data=loader):
            model.train()
            for windows in run.batches(loader):
                run.model(windows, est.sample_ids(model.item, NEGATIVES, by="frequency"), frequencies).backward()
                run.optimizer.step()
                run.optimizer.zero_grad()
            report(epoch, model.item.table.rank(last_queries(model, films), films.held_out, exclude=films.seen))


def train_plainly(films: Films, epochs: int) -> None:
    """For comparison. It counts the steps that have trained each film itself, and scores all films at once."""
    model, loader = Model(films.total), DataLoader(films.windows, BATCH, shuffle=True)
    layers = [one for one in model.parameters() if one is not model.item.weight]
    optimizers = [torch.optim.Adagrad(model.item.parameters(), lr=TABLE_RATE), adam(layers)]
    counts = torch.ones(films.total + 1)
    for epoch in range(epochs):
        model.train()
        for windows in loader:
            counts[0] = 0
            negatives = torch.multinomial(counts, NEGATIVES, replacement=True)
            model(windows, negatives, lambda ids: counts[ids] / counts.sum()).backward()
            counts[torch.cat([windows.flatten(), negatives]).unique()] += 1
            for optimizer in optimizers:
                optimizer.step()
                optimizer.zero_grad()
        scores = last_queries(model, films) @ model.item.weight.detach().T
        own = scores.gather(1, films.held_out[:, None])
        for row, seen in zip(scores, films.seen):
            row[[0, *seen]] = -torch.inf
        report(epoch, (scores > own).sum(1).numpy())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("ratings", nargs="?", type=Path, help="a file of ratings from GroupLens")
    parser.add_argument("--endpoints", help="comma-separated server addresses; a temporary cluster by default")
    parser.add_argument("--name", default="sequential", help="name of the run")
    parser.add_argument("--epochs", type=int, default=8, help="passes over the data")
    parser.add_argument("--seed", type=int, default=0, help="of the weights, the order and the negatives")
    parser.add_argument("--plain", action="store_true", help="train without Evershard")
    options = parser.parse_args()
    try:
        films = prepare(read_ratings(options.ratings))
    except (OSError, ValueError, IndexError) as error:
        parser.error(f"cannot read lines of user, film, stars and time from {options.ratings}: {error}")
    torch.manual_seed(options.seed)
    if options.plain:
        return train_plainly(films, options.epochs)
    with es.connect(options.endpoints) if options.endpoints else es.local(nodes=1) as cluster:
        train(cluster, options.name, films, options.epochs)


if __name__ == "__main__":
    main()
