"""One rank of a turn of `make bench-models`: it builds the model, and trains the two loops that the turn times."""

from __future__ import annotations

import datetime
import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
import torch.distributed as dist
from models_shapes import SHAPES, Shape
from models_stand_ins import AdamState, FreeTables, SleepingLayers
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import evershard as es
import evershard.torch as est

RUN_NAME = "model"
COLLECTIVE_TIMEOUT = datetime.timedelta(minutes=10)
#: The ids of each lookup, and the target.
Batch = tuple[list[torch.Tensor], torch.Tensor]
MakeOptimizer = Callable[[Iterable[nn.Parameter]], torch.optim.Optimizer]


class Plan(NamedTuple):
    """What the ranks of one turn train."""

    model: str
    ranks: int
    #: "cpu" or "cuda".
    device: str
    #: In one batch of a rank.
    samples: int
    #: Multiplies the layers' depth and widths.
    layers: float
    #: Of one step. With None, the layers compute.
    sleep_ms: float | None
    warm_up: int
    steps: int
    #: More keywords for `est.Run`. With None, the tables are free, and there is no run.
    options: dict[str, object] | None

    @property
    def shape(self) -> Shape:
        return SHAPES[self.model]


class Tables(nn.Module):
    def __init__(self, shape: Shape) -> None:
        super().__init__()
        self.lookups = shape.lookups
        self.embeddings = nn.ModuleList(nn.Embedding(rows, shape.dim, device="meta") for rows in shape.rows)

    def forward(self, ids: list[torch.Tensor]) -> list[torch.Tensor]:
        return [self.embeddings[table](own) for table, own in zip(self.lookups, ids)]


class Model(nn.Module):
    """The ids stay on the host. On a GPU, the layers compute in bf16."""

    def __init__(self, tables: nn.Module, layers: nn.Module, device: torch.device) -> None:
        super().__init__()
        self.tables = tables
        self.layers = layers
        self.device = device

    def forward(self, ids: list[torch.Tensor], target: torch.Tensor) -> torch.Tensor:
        rows = self.tables(ids)
        with torch.autocast("cuda", torch.bfloat16) if self.device.type == "cuda" else nullcontext():
            return self.layers(rows, target.to(self.device, non_blocking=True))


class Trainer(NamedTuple):
    model: nn.Module
    optimizer: torch.optim.Optimizer
    #: Starts a loop.
    batches: Callable[[list[Batch]], Iterable[Batch]]


def weight_shapes(shape: Shape, size: float) -> list[torch.Size]:
    with torch.device("meta"):
        return [weight.shape for weight in shape.layers(shape.dim, size).parameters()]


def dense_parts(plan: Plan) -> tuple[nn.Module, MakeOptimizer]:
    if plan.sleep_ms is None:
        return plan.shape.layers(plan.shape.dim, plan.layers), partial(torch.optim.Adam, lr=1e-4, fused=True)
    layers = SleepingLayers(plan.sleep_ms / 1e3 / plan.shape.passes)
    return layers, partial(AdamState, shapes=weight_shapes(plan.shape, plan.layers))


def draw(plan: Plan, rng: np.random.Generator, steps: int) -> list[Batch]:
    """All batches are drawn in advance, so that the loader costs no CPU."""
    batches = []
    for _ in range(steps * plan.shape.passes):
        drawn = plan.shape.draw(rng, plan.samples)
        target = torch.from_numpy(drawn.target)
        ids = [torch.from_numpy(own) for own in drawn.ids]
        batches.append((ids, target.pin_memory() if plan.device == "cuda" else target))
    return batches


@contextmanager
def started(plan: Plan, cluster: es.Cluster | None, device: torch.device, directory: Path) -> Iterator[Trainer]:
    torch.manual_seed(0)
    layers, make_optimizer = dense_parts(plan)
    if cluster is None:
        # Autograd would copy the constant gradients of sleeping layers.
        tables = FreeTables(plan.shape.dim, device, needs_gradients=plan.sleep_ms is None)
        model = Model(tables, layers, device).to(device)
        wrapped = DistributedDataParallel(model) if plan.ranks > 1 else model
        yield Trainer(wrapped, make_optimizer(model.parameters()), iter)
        return
    rule = es.Adagrad(lr=0.01, rowwise=True)
    # The turn removes this directory. A killed run would leave its copies in the default one.
    keywords = {"local": make_optimizer, "device": device, "directory": directory, **(plan.options or {})}
    with est.Run(cluster, RUN_NAME, Model(Tables(plan.shape), layers, device), rule, **keywords) as run:
        yield Trainer(run.model, run.optimizer, run.batches)


def train(trainer: Trainer, batches: list[Batch], plan: Plan) -> None:
    """One whole loop."""
    no_sync = trainer.model.no_sync if isinstance(trainer.model, DistributedDataParallel) else nullcontext
    for number, (ids, target) in enumerate(trainer.batches(batches), 1):
        ends_step = number % plan.shape.passes == 0
        with nullcontext() if ends_step else no_sync():
            trainer.model(ids, target).backward()
        if ends_step:
            trainer.optimizer.step()
            trainer.optimizer.zero_grad()
    if plan.device == "cuda":
        torch.cuda.synchronize()


def serve(pipe: Connection, plan: Plan, rank: int, cluster: es.Cluster | None, directory: Path) -> None:
    """Reports the end of each loop, and then waits. After the second, the turn kills this process."""
    torch.set_num_threads(1)
    device = torch.device("cuda", rank) if plan.device == "cuda" else torch.device("cpu")
    if device.type == "cuda":
        torch.cuda.set_device(device)
    if plan.ranks > 1:
        os.environ.update(GLOO_SOCKET_IFNAME="lo", NCCL_SOCKET_IFNAME="lo")
        backend = "nccl" if device.type == "cuda" else "gloo"
        dist.init_process_group(backend, (directory / "group").as_uri(), COLLECTIVE_TIMEOUT, plan.ranks, rank)
    rng = np.random.default_rng(rank)
    loops = [draw(plan, rng, plan.warm_up), draw(plan, rng, plan.steps)]
    with started(plan, cluster, device, directory) as trainer:
        for batches in loops:
            train(trainer, batches, plan)
            pipe.send("trained")
            pipe.recv()
