"""The `habits` part of `make bench-training`: what `est.Run(overlap=True)` adds to a step of a usual loop.

The batches are tiny, so this is the fixed cost of a step. Each case also runs in plain PyTorch, in turns.
"""

from __future__ import annotations

import statistics
import time
import uuid
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import report
import system_evershard as system
import torch
import turns
from torch import nn

import evershard as es
import evershard.torch as est

#: Each has the habits of the one before: Adam; a new rate at each step; clipping and a running loss.
CASES = ["layers", "scheduled", "usual"]
TABLES, ROWS, DIM, BATCH = 26, 500, 8, 64
ACCELERATOR_SECONDS = 0.02
WARM_UP = 20


def small_layers() -> nn.Module:
    """96 tensors that cost Python's time and hardly any arithmetic, as they would on an accelerator."""
    return nn.Sequential(*(nn.Linear(DIM, DIM) for _ in range(48)))


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.tables = nn.ModuleList(nn.Embedding(ROWS, DIM) for _ in range(TABLES))
        self.layers = small_layers()

    def forward(self, ids: torch.Tensor) -> torch.Tensor:
        return self.layers(torch.stack([table(column) for table, column in zip(self.tables, ids.T)]).sum(0))


def endings(case: str, model: nn.Module, optimizer: torch.optim.Optimizer) -> list[Callable[[], object]]:
    """The calls after a backward pass."""
    # A scheduler replaces the optimizer's `step`, so it comes first.
    schedulers = [] if case == "layers" else [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.999)]
    calls: list[Callable[[], object]] = [optimizer.step, optimizer.zero_grad, *(one.step for one in schedulers)]
    return [lambda: nn.utils.clip_grad_norm_(model.parameters(), 1e-3), *calls] if case == "usual" else calls


def step_ms(case: str, model: nn.Module, optimizer: Any, batches: Iterable[torch.Tensor], state: Any) -> float:
    """The median step, less the sleep."""
    calls, ends = endings(case, model, optimizer), []
    for ids in batches:
        loss = model(ids).square().mean()
        time.sleep(ACCELERATOR_SECONDS)
        loss.backward()
        if case == "usual":
            state["loss"] = 0.9 * state.get("loss", 0) + 0.1 * loss.item()
        for call in calls:
            call()
        ends.append(time.perf_counter())
    steps = [end - start for start, end in zip(ends[WARM_UP:], ends[WARM_UP + 1 :])]
    return 1e3 * (statistics.median(steps) - ACCELERATOR_SECONDS)


def turn_ms(case: str, data: list[torch.Tensor], cluster: es.Cluster | None) -> float:
    """Trains a new model, in plain PyTorch if there is no cluster. No `Run` is open meanwhile."""
    model = Model()
    if cluster is None:
        return step_ms(case, model, torch.optim.Adam(model.parameters()), data, {})
    with est.Run(cluster, uuid.uuid4().hex, model, es.Adam(), local=torch.optim.Adam, overlap=True) as job:
        return step_ms(case, job.model, job.optimizer, job.batches(data), job.state)


def run(steps: int, count: int) -> None:
    """Each side takes `count` turns of `steps`."""
    data, rows = [torch.randint(ROWS, (BATCH, TABLES)) for _ in range(WARM_UP + 1 + steps)], []
    with system.local(3) as cluster:
        for case in CASES:
            plain, own = turns.alternate(partial(turn_ms, case, data), [None, cluster], count)
            rows.append([case, *(f"{statistics.median(side):.1f}" for side in (plain, own)), turns.ratio(own, plain)])
    print(report.table(["case", "plain ms", "Run ms", "ratio"], rows))
