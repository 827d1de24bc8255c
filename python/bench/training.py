"""Step time of a click model with 26 tables, beside FBGEMM's fused kernel: `make bench-training`.

A sleep stands for the accelerator. The peer runs in the worker's process and is neither replicated nor durable; it
needs `pip install fbgemm-gpu-cpu`. Evershard has three replicas with fsync.

The second case, `ranks`, measures the CPU time of one DDP rank for 2 and 8 ranks, beside TorchRec. `--auc` instead
trains the demo's model with each staleness of the pipeline.
"""

from __future__ import annotations

import importlib
import importlib.util
import itertools
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import cli
import monitor
import numpy as np
import ranks
import report
import runner
import system_evershard as system
import torch
from torch import nn
from workload import Workload

import evershard as es
import evershard.torch as est
from evershard.demo import data, worker
from evershard.demo import model as demo

#: Tables from a few rows to half a million, as in click logs.
SIZES = [*np.geomspace(3, 300_000, 21).astype(int).tolist(), *[500_000] * 5]
DIM, BATCH, RATE = 32, 2048, 0.05
PEER = "fused"
#: Whether it is a BSP job, the staleness of the pipeline if there is one, and the minimum speed over the peer's.
LOOPS = {
    "plain loop": (False, None, ""),
    "pipeline": (False, 0, ">= 0.75"),
    "pipeline, BSP": (True, 0, ">= 0.7"),
    "pipeline, staleness 1": (False, 1, ">= 0.95"),
}


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.tables = nn.ModuleList(nn.Embedding(size, DIM) for size in SIZES)

    def forward(self, ids: torch.Tensor) -> torch.Tensor:
        return torch.cat([table(column) for table, column in zip(self.tables, ids.T)], 1)


def batches(count: int) -> list[torch.Tensor]:
    """Drawn in advance, so that the loader costs neither side any CPU."""
    streams = [Workload(rows=size, batch=BATCH).ids() for size in SIZES]
    return [torch.from_numpy(np.stack([next(ids) for ids in streams], 1)) for _ in range(count)]


def fused_kernel() -> Callable[[torch.Tensor], torch.Tensor]:
    ops = importlib.import_module("fbgemm_gpu.split_table_batched_embeddings_ops_training")
    tables = [(size, DIM, ops.EmbeddingLocation.HOST, ops.ComputeDevice.CPU) for size in SIZES]
    rule = ops.OptimType.EXACT_ADAGRAD
    kernel = ops.SplitTableBatchedEmbeddingBagsCodegen(tables, optimizer=rule, learning_rate=RATE)
    offsets = torch.arange(len(SIZES) * BATCH + 1)
    return lambda ids: kernel(ids.T.flatten(), offsets)


@contextmanager
def client(case: str, cluster: Any, args: cli.Args, _rank: int) -> Iterator[runner.Operation]:
    torch.set_num_threads(1)
    loader: Iterable[torch.Tensor] = itertools.cycle(batches(500))
    model: Any
    endings: list[Callable[[], object]] = []
    with ExitStack() as stack:
        if case == PEER:
            model = fused_kernel()
        else:
            is_bsp, staleness, _ = LOOPS[case]
            model = est.convert(Model(), cluster, es.Adagrad(lr=RATE))
            member = stack.enter_context(cluster.job("bench", 1).worker(0)) if is_bsp else None
            optimizer = est.Optimizer(model, member)
            endings = [optimizer.step, optimizer.zero_grad, *([member.tick] if member else [])]
            if staleness is not None:
                loader = est.pipeline(model, loader, staleness=staleness)
        source = iter(loader)

        def step() -> None:
            rows = model(next(source))
            time.sleep(args.accelerator_ms / 1e3)
            rows.mean(1).square().mean().backward()
            for ending in endings:
                ending()

        # The first step imports parts of PyTorch.
        step()
        yield step


def speed(args: cli.Args) -> None:
    peer, rows = None, []
    if importlib.util.find_spec("fbgemm_gpu"):
        peer = runner.measure(partial(client, PEER, None, args), [], 1, args.seconds)
        rows.append([PEER, f"{1e3 / peer['batches_per_s']:.0f}", f"{peer['client_cpu_ms']:.1f}", "", "", "", "", ""])
    else:
        print("skipping the peer: pip install fbgemm-gpu-cpu")
    for case, (_, _, required) in LOOPS.items():
        with system.local(3) as cluster:
            run = runner.measure(partial(client, case, cluster, args), monitor.pids(cluster), 1, args.seconds)
        figures = [f"{1e3 / run['batches_per_s']:.0f}", f"{run['client_cpu_ms']:.1f}", f"{run['server_cpu_ms']:.1f}"]
        ratios = ["", "", required, ""]
        if peer is not None:
            ratio, cpu = (run[field] / peer[field] for field in ("batches_per_s", "client_cpu_ms"))
            ratios = [f"{cpu:.2f}", f"{ratio:.2f}", required, report.verdict([ratio], required)]
        rows.append([case, *figures, *ratios])
    header = ["case", "step ms", "worker CPU ms", "server CPU ms", "CPU ratio", "speed ratio", "required", "met"]
    print(report.table(header, rows))


def accuracy(epochs: int) -> None:
    torch.set_num_threads(1)
    data.ensure_wheel()
    train, test = data.load()
    with system.local(1, 1, "memory") as cluster:
        for staleness in (0, 1, 4):
            torch.manual_seed(0)
            name = f"staleness-{staleness}"
            model = demo.Recommender(demo.create_tables(cluster, name), name)
            shares = (rows for epoch in range(epochs) for rows in worker.batches(len(train), 128, 0, 1, epoch))
            for batch in est.pipeline(model, map(train.take, shares), inputs=demo.inputs_of, staleness=staleness):
                demo.train_step(model, batch)
            print(f"staleness {staleness}: test AUC {data.auc(test.label, demo.predict(model, test)):.4f}")


def options(add: cli.Add) -> None:
    add("--seconds", type=float, default=60, help="duration of each case")
    add("--accelerator-ms", type=float, default=50, help="length of the sleep in each step")
    add("--steps", type=cli.count, default=100, help="timed steps of each run of `ranks`")
    add("--only", choices=["speed", "ranks"], help="run one of the two cases")
    add("--auc", type=int, metavar="EPOCHS", help="measure accuracy after this many epochs")


def run(args: cli.Args) -> None:
    print(f"PyTorch {torch.__version__}")
    if args.auc:
        accuracy(args.auc)
        return
    if args.only != "ranks":
        speed(args)
    if args.only != "speed":
        ranks.run(SIZES, args.steps)
