"""Step time of the PyTorch modules with 26 tables and 3 replicas, relative to a hand-written EmbeddingGroup.

The variants take turns, so that changes in machine load affect all of them. The model has no dense layers,
which would hide the differences. The collection is measured only if TorchRec is installed.
"""

from __future__ import annotations

import argparse
import importlib
import importlib.util
import statistics
import time
from collections.abc import Callable
from typing import Any

import torch
from torch import nn

import evershard as es
import evershard.torch as est

FEATURES = [f"c{number}" for number in range(26)]
ROWS, DIM = 1000, 16
RULE = es.Adagrad(lr=0.05)
Step = Callable[[torch.Tensor], None]


class Model(nn.Module):
    """Looks up one table after the other. Ids that `forward` computes cannot be pulled ahead."""

    def __init__(self, computes_ids: bool):
        super().__init__()
        self.tables = nn.ModuleList(nn.Embedding(ROWS, DIM, device="meta") for _ in FEATURES)
        self.computes_ids = computes_ids

    def forward(self, ids: torch.Tensor) -> torch.Tensor:
        ids = (ids + 1) % ROWS if self.computes_ids else ids
        return torch.cat([table(ids[:, at]) for at, table in enumerate(self.tables)], 1)


def group_step(cluster: es.Cluster, kind: Any) -> Step:
    tables = {
        name: cluster.create_table(f"{kind.__name__}.{name}", DIM, RULE, es.Constant(1)) for name in FEATURES
    }
    group = est.EmbeddingGroup({name: kind(ROWS, table=table) for name, table in tables.items()})
    return lambda ids: (
        torch.cat(list(group(dict(zip(FEATURES, ids.split(1, 1)))).values()), 1).sum().backward()
    )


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


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=45, help="duration of the measurement")
    parser.add_argument("--batch", type=int, default=256, help="samples per step")
    options = parser.parse_args()
    torch.set_num_threads(1)
    with es.local(nodes=3) as cluster:
        # Each variant with the name of its baseline.
        variants = {"group": (group_step(cluster, est.Embedding), "group")}
        for name, computes_ids in (("converted", False), ("converted, computed ids", True)):
            model = est.convert(Model(computes_ids), cluster, RULE, name=name)
            variants[name] = (optimizer_step(model, model), "group")
        if importlib.util.find_spec("torchrec"):
            variants["group of bags"] = (group_step(cluster, est.EmbeddingBag), "group of bags")
            variants["collection"] = (collection_step(cluster), "group of bags")
        times: dict[str, list[float]] = {name: [] for name in variants}
        end = time.monotonic() + options.seconds
        while time.monotonic() < end or len(times["group"]) < 3:
            ids = torch.randint(ROWS, (options.batch, len(FEATURES)))
            for name, (step, _) in variants.items():
                start = time.perf_counter()
                step(ids)
                times[name].append(time.perf_counter() - start)
    medians = {name: statistics.median(values) for name, values in times.items()}
    print(f"PyTorch {torch.__version__}, batch {options.batch}, median of {len(times['group'])} steps")
    for name, (_, baseline) in variants.items():
        print(
            f"{name:24} {1000 * medians[name]:7.1f} ms   {medians[baseline] / medians[name]:.2f} x speed of {baseline}"
        )


if __name__ == "__main__":
    main()
