"""The model that `make bench-wide` trains, and the process whose first request it times."""

from __future__ import annotations

import contextlib
import json
import sys
from collections.abc import Iterable, Iterator, Mapping

import torch
from torch import nn
from wide_meter import RULE, cost_with, one_node

import evershard as es
import evershard.torch as est

RUN = "ranking"


class Ranker(nn.Module):
    """Column *i* of the input has the ids for table *i*. With bags, each sample has several."""

    def __init__(self, tables: int, rows: int = 100, dim: int = 8, has_bags: bool = False):
        super().__init__()
        kind = nn.EmbeddingBag if has_bags else nn.Embedding
        self.features = nn.ModuleList(kind(rows, dim, sparse=True) for _ in range(tables))
        self.head = nn.Linear(dim, 1)

    def forward(self, ids: torch.Tensor) -> torch.Tensor:
        return self.head(sum(feature(column) for feature, column in zip(self.features, ids.unbind(1))))


def batches_for(model: Ranker, samples: int, count: int) -> list[torch.Tensor]:
    first = model.features[0]
    assert isinstance(first, (nn.Embedding, nn.EmbeddingBag))
    bag = (4,) if isinstance(first, nn.EmbeddingBag) else ()
    return list(torch.randint(first.num_embeddings, (count, samples, len(model.features), *bag)))


def train(model: nn.Module, optimizer: torch.optim.Optimizer, batches: Iterable[torch.Tensor]) -> None:
    for ids in batches:
        nn.functional.softplus(model(ids)).mean().backward()
        optimizer.step()
        optimizer.zero_grad()


def one_step_script(cluster: es.Cluster, model: Ranker, name: str = RUN, **options: object) -> None:
    """It opens a run, trains one batch unless the run has done so, and closes it."""
    data = [torch.ones_like(batches_for(model, 4, 1)[0])]
    given: Mapping[str, object] = {"local": torch.optim.Adagrad, **options}
    with est.Run(cluster, name, model, RULE, **given) as run:  # type: ignore[arg-type]
        train(run.model, run.optimizer, run.batches(data))


@contextlib.contextmanager
def warm_cluster() -> Iterator[es.LocalCluster]:
    """A process's first run also imports and patches parts of PyTorch."""
    with one_node() as cluster:
        one_step_script(cluster, Ranker(1), "warm-up")
        yield cluster


def serve(tables: str, source: str, *pids: str) -> None:
    """Prints the cost from after the imports until the first answer. `source` is a file or an endpoint."""
    model = Ranker(int(tables))
    (ids,) = batches_for(model, 1, 1)

    def first_request() -> None:
        if source.startswith("http://"):
            est.load(es.connect(source), RUN, model)
        else:
            model.load_state_dict(torch.load(source))
        with torch.no_grad():
            model(ids)

    print(json.dumps(cost_with(first_request, [int(pid) for pid in pids])))


if __name__ == "__main__":
    serve(*sys.argv[1:])
