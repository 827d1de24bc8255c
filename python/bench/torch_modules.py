"""Step time of the PyTorch modules with 26 tables and 3 replicas, relative to a converted model.

The model has no dense layers, which would hide the differences.
The collection is measured only if TorchRec is installed.
"""

from __future__ import annotations

import importlib
import importlib.util
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

import cli
import monitor
import runner
import system_evershard as system
import torch
from torch import nn

import evershard as es
import evershard.torch as est

FEATURES = [f"c{number}" for number in range(26)]
ROWS, DIM = 1000, 16
RULE = es.Adagrad(lr=0.05)
Step = Callable[[torch.Tensor], None]


class Model(nn.Module):
    """Looks up one table after the other."""

    def __init__(self, computes_ids: bool):
        super().__init__()
        self.tables = nn.ModuleList(nn.Embedding(ROWS, DIM, device="meta") for _ in FEATURES)
        self.computes_ids = computes_ids

    def forward(self, ids: torch.Tensor) -> torch.Tensor:
        ids = (ids + 1) % ROWS if self.computes_ids else ids
        return torch.cat([table(ids[:, at]) for at, table in enumerate(self.tables)], 1)


def optimizer_step(model: nn.Module, forward: Callable[[torch.Tensor], torch.Tensor]) -> Step:
    optimizer = est.Optimizer(model)

    def step(ids: torch.Tensor) -> None:
        forward(ids).sum().backward()
        optimizer.step()
        optimizer.zero_grad()

    return step


def collection_step(cluster: es.Cluster) -> Step:
    torchrec = importlib.import_module("torchrec")
    tables = [torchrec.EmbeddingBagConfig(ROWS, DIM, name) for name in FEATURES]
    collection = est.EmbeddingBagCollection(tables, cluster=cluster, optimizer=RULE)

    def forward(ids: torch.Tensor) -> torch.Tensor:
        values = ids.T.flatten()
        return collection(
            torchrec.KeyedJaggedTensor(FEATURES, values, lengths=torch.ones_like(values))
        ).values()

    return optimizer_step(collection, forward)


def converted_step(cluster: es.Cluster, computes_ids: bool) -> Step:
    model = est.convert(Model(computes_ids), cluster, RULE, name=f"converted-{computes_ids}", if_exists="resume")
    return optimizer_step(model, model)


@contextmanager
def client(make: Callable[[es.Cluster], Step], cluster: es.Cluster, batch: int, _: int) -> Iterator[runner.Operation]:
    torch.set_num_threads(1)
    step = make(cluster)
    # The first step imports parts of PyTorch.
    step(torch.zeros(batch, len(FEATURES), dtype=torch.int64))
    yield lambda: step(torch.randint(ROWS, (batch, len(FEATURES))))


def options(add: cli.Add) -> None:
    add("--seconds", type=float, default=10, help="duration of each variant")
    add("--batch", type=int, default=256, help="samples per step")


def run(args: cli.Args) -> None:
    variants: dict[str, Callable[[es.Cluster], Step]] = {
        "converted": partial(converted_step, computes_ids=False),
        "converted, computed ids": partial(converted_step, computes_ids=True),
    }
    if importlib.util.find_spec("torchrec"):
        variants["collection of bags"] = collection_step
    print(f"PyTorch {torch.__version__}, batch {args.batch}, median step")
    medians = {}
    with system.local(3) as cluster:
        for name, make in variants.items():
            worker = partial(client, make, cluster, args.batch)
            medians[name] = runner.measure(worker, monitor.pids(cluster), 1, args.seconds)["p50_ms"]
            print(f"{name:24} {medians[name]:7.1f} ms   {medians['converted'] / medians[name]:.2f} x speed")


if __name__ == "__main__":
    cli.main("torch-modules", *sys.argv[1:])
