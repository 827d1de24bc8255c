"""DLRM on MovieLens 100k: will this person give this film 4 or 5 stars? Everything that learns is on the servers.

    .venv/bin/python examples/dlrm.py                    # 15 seconds, 2 workers, 3 servers on this machine
    .venv/bin/python examples/dlrm.py --kill             # the busiest server is killed half-way
    .venv/bin/python examples/dlrm.py --kill-worker      # a worker is killed half-way; another continues at its step

Numbers go through a bottom perceptron to a vector; each category has an embedding; the products of all these vectors in pairs,
beside the bottom's vector, go through a top perceptron to a logit (Naumov et al. 2019). The model is plain PyTorch, and
est.Run moves it to the servers. The workers are at most 2 steps apart, and pull the rows of the next batch while they
compute this one. By the means of films and people, the test AUC is 0.760.

Not here: data, processes, clusters (evershard.demo.data, common.py).
"""

from __future__ import annotations

import argparse
import sys

import common  # First: it finds the server binary.
import numpy as np
import torch
from torch import nn

import evershard as es
import evershard.torch as est
from evershard.demo import data

#: The rows of each category's table.
CATEGORIES = {"user": 2048, "item": 2048, "age": 32, "occupation": 32, "hour": 24, "genre": 32}
NUMBERS = 5
DIM = 16
DROPOUT = 0.2
RULE, DENSE_RULE = es.Adagrad(lr=0.03, weight_decay=0.1), es.Adagrad(lr=0.01)


class Dlrm(nn.Module):
    """Numbers and categories to logits."""

    def __init__(self):
        super().__init__()
        vectors = len(CATEGORIES) + 1
        torch.manual_seed(0)  # The layers begin with the same values in every process.
        self.bottom = nn.Sequential(nn.Linear(NUMBERS, 32), nn.ReLU(), nn.Linear(32, DIM), nn.ReLU())
        self.top = nn.Sequential(
            nn.Linear(DIM + vectors * (vectors - 1) // 2, 64), nn.ReLU(), nn.Dropout(DROPOUT), nn.Linear(64, 1)
        )
        self.pairs = torch.triu_indices(vectors, vectors, offset=1)
        self.embeddings = nn.ModuleDict()
        for category, rows in CATEGORIES.items():
            kind = nn.EmbeddingBag if category == "genre" else nn.Embedding  # A film has several genres.
            self.embeddings[category] = kind(rows, DIM, sparse=True)
            nn.init.normal_(self.embeddings[category].weight, std=0.01)

    def forward(self, numbers: torch.Tensor, categories: dict[str, tuple[torch.Tensor, ...]]) -> torch.Tensor:
        """Logits, ``float32[n]``."""
        bottom = self.bottom(numbers)
        vectors = torch.stack([bottom, *(module(*categories[name]) for name, module in self.embeddings.items())], 1)
        products = torch.bmm(vectors, vectors.transpose(1, 2))[:, self.pairs[0], self.pairs[1]]
        return self.top(torch.cat([bottom, products], 1)).squeeze(1)


def on_cluster(cluster: es.Cluster, name: str) -> tuple[Dlrm, est.DenseParameters]:
    """The model and its perceptrons, under the names that est.Run gives them, for evaluation beside the workers."""
    model = est.convert(Dlrm(), cluster, RULE, name=name, if_exists="resume")
    return model, est.DenseParameters(model, cluster, f"{name}.dense", optimizer=DENSE_RULE)


def inputs_of(ratings: data.Ratings, numbers: Numbers) -> tuple[torch.Tensor, dict[str, tuple[torch.Tensor, ...]]]:
    """The model's arguments for these ratings."""
    arrays = {name: ratings.genre_bags() if name == "genre" else [getattr(ratings, name)] for name in CATEGORIES}
    categories = {name: tuple(torch.from_numpy(one.astype(np.int64)) for one in parts) for name, parts in arrays.items()}
    return torch.from_numpy(numbers.of(ratings)), categories


class Numbers:
    """Numeric features: how much a person rates, how often a film is rated, its genres, and the time of day."""

    def __init__(self, train: data.Ratings):
        self._counts = {
            side: np.log1p(np.bincount(getattr(train, side).astype(np.int64), minlength=2048)) for side in ("user", "item")
        }

    def of(self, ratings: data.Ratings) -> np.ndarray:
        """``float32[n, 5]``, each of about the size of 1."""
        counts = [self._counts[side][getattr(ratings, side).astype(np.int64)] - 4 for side in ("user", "item")]
        day = ratings.hour * (np.pi / 12)
        return np.stack([*counts, ratings.genre_count - 2, np.sin(day), np.cos(day)], 1).astype(np.float32)


def work(rank: int, say, stop, endpoints: str, options: argparse.Namespace) -> None:
    """One worker: takes its rank, goes on where it (or its predecessor) was, and says how it gets on."""
    torch.set_num_threads(1)
    train, _ = data.load()
    numbers = Numbers(train)
    steps = common.shuffled(0, sys.maxsize, len(train), options.batch, rank, options.workers)
    batches = ((inputs_of(train.take(at), numbers), torch.from_numpy(train.label[at])) for _, at in steps)
    with (
        es.connect(endpoints) as cluster,
        # Workers that are steps apart cannot use DDP, so dense= puts the perceptrons on the servers too.
        est.Run(cluster, options.name, Dlrm(), RULE, dense=DENSE_RULE, **common.independent(rank, options)) as run,
    ):
        torch.manual_seed(rank)  # For dropout. A replacement gets its predecessor's generator instead.
        meter = common.Meter(say)
        for inputs, label in run.batches(batches, staleness=0 if options.staleness == 0 else 1, read_ahead=True):
            if run.step >= options.steps or stop.is_set():
                break
            loss = nn.functional.binary_cross_entropy_with_logits(run.model(*inputs), label, reduction="sum")
            loss.backward()
            run.optimizer.step()
            run.optimizer.zero_grad()
            meter.step(loss.item(), 2 * sum(len(ids.unique()) for ids, *_ in inputs[1].values()))
        meter.tell()


def test_auc(model: Dlrm, layers: est.DenseParameters, numbers: Numbers, test: data.Ratings, batch: int = 2048) -> float:
    """Reads only: nothing is pushed under ``no_grad``."""
    model.eval()
    layers.pull()
    with torch.no_grad():
        parts = [test.take(np.arange(at, min(at + batch, len(test)))) for at in range(0, len(test), batch)]
        scores = [model(*inputs_of(part, numbers)).numpy() for part in parts]
    return common.auc(test.label, np.concatenate(scores))


def baseline(train: data.Ratings, test: data.Ratings, damping: int = 10) -> float:
    """Test AUC of the share of likes that a film and a person have: needs no training."""
    mean = train.label.mean()
    score = np.zeros(len(test))
    for side in ("user", "item"):
        ids, asked = getattr(train, side).astype(np.int64), getattr(test, side).astype(np.int64)
        likes = np.bincount(ids, train.label - mean, minlength=2048)
        score += (likes / (np.bincount(ids, minlength=2048) + damping))[asked]
    return common.auc(test.label, score)


def train_model(cluster: es.Cluster, options: argparse.Namespace) -> None:
    """Starts the workers, and shows how the model gets on."""
    torch.set_num_threads(1)
    train, test = data.load()
    in_epoch = common.steps_of_epoch(len(train), options.batch, options.workers)
    numbers, by_means = Numbers(train), baseline(train, test)
    model, layers = on_cluster(cluster, options.name)
    if options.steps is None:
        options.steps = options.epochs * in_epoch
    print(f"\n{len(train):,} ratings to train on, {len(test):,} to test with; {options.workers} workers")
    print(f"test AUC by the means of films and people: {by_means:.4f}\n", flush=True)
    report = common.Report(
        seconds=".0f", step=",d", epoch=".1f", ratings_per_s=",.0f", rows_per_s=",.0f", train_loss=".4f", test_AUC=".4f"
    )

    def show(part: common.Interval) -> None:
        ratings = part.since.steps * options.batch
        report.line(
            seconds=part.at,
            step=part.total.steps // options.workers,
            epoch=part.total.steps / (in_epoch * options.workers),
            ratings_per_s=ratings / part.seconds,
            rows_per_s=part.since.rows / part.seconds,
            train_loss=part.since.loss / ratings if ratings else None,
            test_AUC=test_auc(model, layers, numbers, test),
        )

    def progress(_: float, total: common.Told) -> float:
        return total.steps / max(options.steps * options.workers, 1)

    with common.Workers(options.workers, work, ",".join(cluster.endpoints), options) as workers:
        half_way = (lambda: common.kill_busiest(cluster)) if options.kill else None
        if options.kill_worker:
            half_way = lambda: workers.replace(0)  # noqa: E731
        whole = common.follow(workers, options.every, show, progress, half_way)
    print(
        f"\n{whole.total.steps * options.batch:,} ratings in {whole.at:.0f} s; test AUC "
        f"{test_auc(model, layers, numbers, test):.4f}, by the means of films and people {by_means:.4f}"
    )


def main() -> None:
    """See the head of this file."""
    parser = common.arguments(__doc__, staleness=2)
    parser.add_argument("--batch", type=int, default=512, help="ratings of one worker's step (default 512)")
    parser.add_argument("--epochs", type=int, default=4, help="unless --steps (default 4)")
    parser.add_argument("--kill-worker", action="store_true", help="kill -9 worker 0 half-way, and start another in its place")
    options = common.parse(parser)
    data.ensure_wheel()
    with common.cluster_of(options) as cluster:
        train_model(cluster, options)


if __name__ == "__main__":
    common.run(main)
