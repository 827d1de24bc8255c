"""What frozen layers add to a run, as with LoRA: `make bench-frozen`.

A small model has 1 MB of trained layers, and frozen ones that its forward pass does not use, so only the commits can
depend on them. Each turn trains it in three new processes: in a run without and with the frozen layers, and in plain
PyTorch with them. The runs overlap their commits, and have the default mirror on one server.
"""

from __future__ import annotations

import multiprocessing
import os
import statistics
import tempfile
import time
import uuid
from concurrent.futures import ProcessPoolExecutor
from typing import NamedTuple

import cli
import recording
import report
import system_evershard as system
import torch
import turns
import usage
from torch import nn

import evershard as es
import evershard.torch as est

ROWS, WIDTH, BATCH = 128, 512, 32
WARM_UP = 5
RULE = es.SGD(lr=0.01)


class Figures(NamedTuple):
    #: The mean of the timed steps, for all threads of the trainer.
    step_cpu_ms: float
    peak_gib: float
    #: From when the model is built until its first step.
    start_seconds: float


class Model(nn.Module):
    def __init__(self, frozen_mib: int, tensors: int):
        super().__init__()
        self.items = nn.Embedding(ROWS, WIDTH)
        self.adapter = nn.Linear(WIDTH, WIDTH)
        sizes = [frozen_mib * usage.MIB // 4 // tensors] * tensors if frozen_mib else []
        self.base = nn.ParameterList(nn.Parameter(torch.rand(size), requires_grad=False) for size in sizes)
        #: At each forward pass.
        self.times: list[tuple[float, float]] = []

    def forward(self, ids: torch.Tensor) -> dict[str, torch.Tensor]:
        self.times.append((time.monotonic(), time.process_time()))
        return {"loss": self.adapter(self.items(ids)).square().mean()}


def train_in_loop(cluster: es.Cluster | None, name: str, model: Model, ids: torch.Tensor) -> None:
    def step(optimizer: torch.optim.Optimizer, batch: torch.Tensor) -> None:
        model(batch)["loss"].backward()
        optimizer.step()
        optimizer.zero_grad()

    if cluster is None:
        optimizer = torch.optim.AdamW(model.parameters())
        for batch in ids.split(BATCH):
            step(optimizer, batch)
        return
    with est.Run(cluster, name, model, RULE, local=torch.optim.AdamW, overlap=True, harmless=["*.times"]) as run:
        for batch in run.batches(ids.split(BATCH)):
            step(run.optimizer, batch)


def train_in_trainer(cluster: es.Cluster | None, name: str, model: Model, ids: torch.Tensor) -> None:
    import transformers

    with tempfile.TemporaryDirectory() as folder:
        quiet = {"report_to": "none", "disable_tqdm": True, "save_strategy": "no", "logging_strategy": "no"}
        given = transformers.TrainingArguments(
            folder, num_train_epochs=1, per_device_train_batch_size=BATCH, use_cpu=True, **quiet
        )
        trainer = transformers.Trainer(model, given, train_dataset=[{"ids": one} for one in ids])
        trainer.remove_callback(transformers.PrinterCallback)
        if cluster is not None:
            # Comparing the data in each step would hide the cost of the frozen layers.
            harmless = ["model.times", "trainer.train_dataset"]
            est.run_trainer(cluster, name, trainer, RULE, overlap=True, harmless=harmless)
        trainer.train()


def measure(endpoints: list[str] | None, frozen_mib: int, args: cli.Args) -> Figures:
    torch.set_num_threads(1)
    torch.manual_seed(0)
    model = Model(frozen_mib, args.tensors)
    ids = torch.randint(ROWS, ((WARM_UP + args.steps + 1) * BATCH,))
    name = uuid.uuid4().hex
    train = train_in_trainer if args.transformers else train_in_loop
    began = time.monotonic()
    if endpoints is None:
        train(None, name, model, ids)
    else:
        with es.connect(endpoints) as cluster:
            train(cluster, name, model, ids)
            cluster.remove_job(name)
    seconds = (model.times[-1][1] - model.times[WARM_UP][1]) / args.steps
    return Figures(1000 * seconds, usage.resident_bytes(os.getpid(), "VmHWM") / 2**30, model.times[0][0] - began)


def options(add: cli.Add) -> None:
    add("--frozen-mib", type=cli.count, default=1024, help="size of the frozen layers")
    add("--tensors", type=cli.count, default=64, help="how many tensors they consist of")
    add("--steps", type=cli.count, default=200, help="timed steps of each process")
    add("--turns", type=cli.count, default=3, help="how often each process runs")
    add("--transformers", action="store_true", help="train with the Trainer of transformers, which must be installed")


def run(args: cli.Args) -> None:
    def in_process(side: tuple[list[str] | None, int]) -> Figures:
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
            return pool.submit(measure, *side, args).result()

    with system.local(1) as cluster:
        endpoints = list(cluster.endpoints)
        sides = [(endpoints, 0), (endpoints, args.frozen_mib), (None, args.frozen_mib)]
        without, frozen, plain = turns.alternate(in_process, sides, args.turns)
    for ours, bare, theirs in zip(frozen, without, plain):
        recording.add("frozen cpu", ours.step_cpu_ms / bare.step_cpu_ms)
        recording.add("frozen memory", ours.peak_gib - theirs.peak_gib)
        recording.add("frozen start", ours.start_seconds - bare.start_seconds)
    rows = []
    for label, found in (("run without frozen layers", without), ("run", frozen), ("plain PyTorch", plain)):
        rows.append([label, *(f"{statistics.median(column):.2f}" for column in zip(*found))])
    print(report.table(["", "CPU ms per step", "peak GiB", "start s"], rows))
    ratio = turns.ratio((one.step_cpu_ms for one in frozen), (one.step_cpu_ms for one in without))
    print(f"CPU per step, over that without frozen layers: {ratio}")
    more = statistics.median(ours.peak_gib - theirs.peak_gib for ours, theirs in zip(frozen, plain))
    print(f"peak memory beyond that of plain PyTorch: {more:.2f} GiB")
