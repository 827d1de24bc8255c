"""CPU time of one DDP rank per step as the ranks multiply, beside TorchRec's sharding: part of `make bench-training`.

Every rank has its own batch, so ideally its work does not change. The ranks share the machine's cores, which makes
the step time meaningless. TorchRec keeps its tables in the ranks, so its figure includes their updates; Evershard's
are on three servers, whose CPU time is listed apart. The peer needs `fbgemm-gpu-cpu` and `torchrec`.
"""

from __future__ import annotations

import datetime
import importlib
import importlib.util
import os
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from multiprocessing.connection import Connection
from typing import Any

import monitor
import numpy as np
import report
import runner
import system_evershard as system
import torch
import torch.distributed as dist
import usage
from torch import nn
from workload import Workload

import evershard as es
import evershard.torch as est

DIM, BATCH, RATE, ROWS_MAX, WARM_UP = 32, 512, 0.05, 100_000, 5
FEW, MANY = 2, 8
PEER, SHARDED = "TorchRec", "sharded"
#: The `distributed` option of each case.
MODES: dict[str, Any] = {"default": True, SHARDED: "sharded"}


class Model(nn.Module):
    def __init__(self, tables: nn.Module, count: int):
        super().__init__()
        self.tables, self.head = tables, nn.Linear(count * DIM, 1)

    def forward(self, inputs: Any) -> torch.Tensor:
        if isinstance(self.tables, nn.ModuleList):
            return self.head(torch.cat([table(ids) for table, ids in zip(self.tables, inputs.T)], 1))
        return self.head(self.tables(inputs).values())


def torchrec_tables(sizes: Sequence[int], batches: list[Any]) -> tuple[nn.Module, list[Any]]:
    """Tables with a fused optimizer for TorchRec to shard, and the batches in its format."""
    torchrec = importlib.import_module("torchrec")
    names, lengths = [f"f{at}" for at in range(len(sizes))], torch.ones(batches[0].numel(), dtype=torch.int32)
    configs = [torchrec.EmbeddingBagConfig(size, DIM, name, feature_names=[name]) for name, size in zip(names, sizes)]
    tables = torchrec.EmbeddingBagCollection(configs, device=torch.device("meta"))
    fuse = importlib.import_module("torch.distributed.optim")._apply_optimizer_in_backward
    fuse(torch.optim.Adagrad, tables.parameters(), {"lr": RATE})
    return tables, [torchrec.KeyedJaggedTensor(names, ids.T.flatten(), lengths=lengths) for ids in batches]


def shard(model: nn.Module) -> Any:
    return importlib.import_module("torchrec.distributed").DistributedModelParallel(model, device=torch.device("cpu"))


def peer(sizes: Sequence[int], batches: list[Any]) -> tuple[nn.Module, Any, list[Any]]:
    """The model, its optimizer, and the batches in TorchRec's format."""
    tables, inputs = torchrec_tables(sizes, batches)
    model = shard(Model(tables, len(sizes)))
    return model, torch.optim.SGD(model.module.head.parameters(), lr=0.01), inputs


def train(pipe: Connection, case: str, cluster: Any, sizes: list[int], steps: int, group: tuple[str, int, int]) -> None:
    """Reports when the timed steps start, and then their CPU seconds."""
    store, rank, ranks = group
    torch.set_num_threads(1)
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    timeout = datetime.timedelta(seconds=runner.TIMEOUT_SECONDS)
    dist.init_process_group("gloo", f"file://{store}", timeout, ranks, rank)
    streams = [Workload(rows=size, batch=BATCH).ids() for size in sizes]
    batches = [torch.from_numpy(np.stack([next(ids) for ids in streams], 1)) for _ in range(WARM_UP + steps)]
    worker = None
    if case == PEER:
        model, optimizer, batches = peer(sizes, batches)
    else:
        plain = Model(nn.ModuleList(nn.Embedding(size, DIM, device="meta") for size in sizes), len(sizes))
        model = nn.parallel.DistributedDataParallel(est.convert(plain, cluster, es.Adagrad(lr=RATE)))
        worker = cluster.job("bench", ranks, lease=60).worker(rank)
        local = torch.optim.SGD(plain.head.parameters(), lr=0.01)
        optimizer = est.Optimizer(model, worker, local=local, distributed=MODES[case])
    for step, inputs in enumerate(batches):
        if step == WARM_UP:
            pipe.send("timing")
            start = time.process_time()
        model(inputs).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        if worker is not None:
            worker.tick()
    pipe.send(time.process_time() - start)
    # The other ranks may still need this one.
    pipe.poll(None)


def measure(case: str, sizes: list[int], steps: int, ranks: int) -> tuple[float, float]:
    """Milliseconds of CPU per step: of the busiest rank, and of all servers."""
    with ExitStack() as stack:
        store = f"{stack.enter_context(tempfile.TemporaryDirectory())}/store"
        cluster = None if case == PEER else stack.enter_context(system.local(3))
        servers = [] if cluster is None else monitor.pids(cluster)
        children = (runner.child(train, case, cluster, sizes, steps, (store, rank, ranks)) for rank in range(ranks))
        pipes = [stack.enter_context(child)[1] for child in children]
        for pipe in pipes:
            runner.receive(pipe)
        start = usage.cpu_seconds(servers)
        busiest = max(map(runner.receive, pipes))
        return 1e3 * busiest / steps, 1e3 * (usage.cpu_seconds(servers) - start) / steps


def summary(results: dict[str, list[tuple[float, float]]]) -> str:
    """The table of each case's figures for `FEW` and `MANY` ranks."""
    rows = []
    for case, ((few, _), (many, servers)) in results.items():
        row = [case, f"{few:.1f}", f"{many:.1f}", "" if case == PEER else f"{servers:.1f}"]
        bases = (few, results[PEER][1][0] if PEER in results else None)
        rows.append(row + [f"{many / base:.2f}" if base else "" for base in bases])
    header = ["case", f"rank CPU ms, {FEW} ranks", f"{MANY} ranks", f"server CPU ms, {MANY} ranks"]
    return report.table([*header, f"over {FEW} ranks", "over the peer"], rows)


def run(sizes: Sequence[int], steps: int) -> None:
    cases = [PEER, *MODES]
    if not importlib.util.find_spec("torchrec"):
        print(f"skipping {cases.pop(0)}: {report.INSTALL_PEERS}")
    capped = [min(size, ROWS_MAX) for size in sizes]
    print(summary({case: [measure(case, capped, steps, ranks) for ranks in (FEW, MANY)] for case in cases}))
