"""The `shapes` part of `make bench-training`: steps that move many megabytes of rows, beside FBGEMM.

docs/comparison.md has the sources of the shapes. A few steps repeat, so their rows exist before the timing starts, and
FBGEMM's tables need only those rows. Evershard has row-wise Adagrad. FBGEMM has element-wise Adagrad, which is its
faster kernel on a CPU, and updates in every backward pass.
"""

from __future__ import annotations

import importlib
import importlib.util
import time
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any, NamedTuple

import monitor
import numpy as np
import recording
import report
import system_evershard as system
import torch
import turns
import usage
from torch import nn

import evershard as es
import evershard.torch as est

DIM, RATE, ZIPF = 128, 0.01, 1.05
#: The number of different steps, and of those before the timing.
CYCLE, WARM_UP = 3, 4
ITEMS, TOKENS, GRAMS = 50_000_000, 32_768, 300_000_007
#: The ids of each table in one backward pass.
Batch = list[torch.Tensor]


def zipf(rng: np.random.Generator, rows: int, count: int) -> np.ndarray:
    """By the continuous distribution, because a table of the probabilities would be too large."""
    ranks = rng.uniform((rows + 1) ** (1 - ZIPF), 1, count) ** (1 / (1 - ZIPF))
    return ranks.astype(np.int64) * 1_000_000_007 % rows


def histories(rng: np.random.Generator, users: int) -> list[np.ndarray]:
    """The items and actions of 2048 events, and three features of the user."""
    events = [zipf(rng, rows, 2048 * users) for rows in (ITEMS, 100)]
    return events + [zipf(rng, rows, users) for rows in (ITEMS, 100, 50)]


def grams(rng: np.random.Generator, count: int) -> list[np.ndarray]:
    """Two hashes each of every token's bigram and trigram, in one table."""
    tokens, hashes = zipf(rng, TOKENS, count + 2) + 1, []
    for factor in (48_271_003, 179_424_673):
        pairs = (tokens[2:] * factor + tokens[1:-1]) % GRAMS
        hashes += [pairs, (pairs * factor + tokens[:-2]) % GRAMS]
    return [np.stack(hashes, 1).ravel()]


class Shape(NamedTuple):
    draw: Callable[[np.random.Generator, int], list[np.ndarray]]
    samples: int
    passes: int
    #: The accelerator's time for a step.
    seconds: float

    def scaled(self, scale: float) -> Shape:
        samples = max(round(self.samples * scale), 1)
        return self._replace(samples=samples, seconds=self.seconds * samples / self.samples)


#: `ngram` has a quarter of the published batch and time, so that three replicas fit on a small machine.
SHAPES = {"hstu": Shape(histories, 32, 1, 0.187), "ngram": Shape(grams, 8192, 4, 0.275)}


class Tables(nn.ModuleList):
    def forward(self, batch: Batch) -> list[torch.Tensor]:
        return [table(ids) for table, ids in zip(self, batch)]


class Layers(torch.autograd.Function):
    """Stands for the rest of the model. The figures leave out its time."""

    seconds = 0.0

    @staticmethod
    def forward(ctx: Any, *outputs: torch.Tensor) -> torch.Tensor:
        ctx.save_for_backward(*outputs)
        return outputs[0].new_zeros(())

    @staticmethod
    def backward(ctx: Any, *_: torch.Tensor) -> tuple[torch.Tensor, ...]:
        start = time.thread_time()
        gradients = tuple(output.clone() for output in ctx.saved_tensors)
        Layers.seconds += time.thread_time() - start
        return gradients


def batches(shape: Shape, steps: int) -> list[Batch]:
    rng = np.random.default_rng(0)
    drawn = [list(map(torch.from_numpy, shape.draw(rng, shape.samples))) for _ in range(CYCLE * shape.passes)]
    return [drawn[at % len(drawn)] for at in range(steps * shape.passes)]


def stepping(model: Any, loader: Iterable[Batch], shape: Shape, optimizer: Any) -> Iterator[None]:
    """Trains, and yields after the last backward pass of each step."""
    for at, batch in enumerate(loader, 1):
        loss = Layers.apply(*model(batch))
        time.sleep(shape.seconds / shape.passes)
        loss.backward()
        if at % shape.passes == 0:
            yield
            if optimizer is not None:
                optimizer.step()
                optimizer.zero_grad()


def measure(model: Any, loader: Iterable[Batch], shape: Shape, optimizer: Any, servers: list[int]) -> np.ndarray:
    """Milliseconds per step: its length, and the CPU time of this thread, this process and the servers."""

    def now() -> np.ndarray:
        own = np.array([time.perf_counter(), time.thread_time(), time.process_time()]) - Layers.seconds
        return np.append(own, usage.cpu_seconds(servers))

    marks = []
    for _ in stepping(model, loader, shape, optimizer):
        marks.append(now())
    return 1e3 * np.diff(marks[WARM_UP - 1 :], axis=0).mean(0)


def started(cluster: es.Cluster, loader: list[Batch]) -> est.Run:
    model = Tables(nn.Embedding(GRAMS, DIM, device="meta") for _ in loader[0])
    return est.Run(cluster, "shape", model, es.Adagrad(lr=RATE, rowwise=True), overlap=True)


def on_evershard(loader: list[Batch], shape: Shape) -> np.ndarray:
    with system.local(3) as cluster, started(cluster, loader) as job:
        return measure(job.model, job.batches(loader), shape, job.optimizer, monitor.pids(cluster))


def fused(loader: list[Batch]) -> tuple[Callable[[Batch], Batch], list[Batch]]:
    """FBGEMM's model and its batches. Each id is a bag of its own, and each table has its own kernel."""
    ops = importlib.import_module("fbgemm_gpu.split_table_batched_embeddings_ops_training")
    kernels, columns = [], []
    for lookups in zip(*loader):
        used, places = torch.stack(lookups).unique(return_inverse=True)
        table, rule = (len(used), DIM, ops.EmbeddingLocation.HOST, ops.ComputeDevice.CPU), ops.OptimType.EXACT_ADAGRAD
        kernel = ops.SplitTableBatchedEmbeddingBagsCodegen([table], optimizer=rule, learning_rate=RATE)
        kernels.append((kernel, torch.arange(places.shape[1] + 1)))
        columns.append(places)

    def model(batch: Batch) -> list[torch.Tensor]:
        return [kernel(ids, offsets) for (kernel, offsets), ids in zip(kernels, batch)]

    return model, [list(batch) for batch in zip(*columns)]


def times_of(loader: list[Batch], shape: Shape, case: str) -> np.ndarray:
    return measure(*fused(loader), shape, None, []) if case == "fbgemm" else on_evershard(loader, shape)


def run(scale: float, steps: int, count: int) -> None:
    """Each side takes `count` turns of `steps`."""
    has_peer, rows = importlib.util.find_spec("fbgemm_gpu") is not None, []
    if not has_peer:
        print(f"skipping fbgemm: {report.INSTALL_PEERS}")
    for name, shape in SHAPES.items():
        scaled = shape.scaled(scale)
        loader = batches(scaled, WARM_UP + steps)
        distinct = sum(len(torch.cat(lookups).unique()) for lookups in zip(*loader[: shape.passes]))
        cases = ["fbgemm", "run-overlap"] if has_peer else ["run-overlap"]
        found = np.array(turns.alternate(partial(times_of, loader, scaled), cases, count))
        for case, times in zip(cases, found):
            for field, values in zip(("step", "thread_cpu", "worker_cpu", "server_cpu"), times.T):
                recording.add(f"{name} {case} {field}", *values)
            recording.add_ratios(f"{name} {case} ratio", times[:, 0], found[0, :, 0])
            ratios = [turns.ratio(times[:, at], found[0, :, at]) if case != cases[0] else "" for at in (0, 1)]
            figures = (4e-6 * DIM * distinct, 1e3 * scaled.seconds, *np.median(times, axis=0))
            rows.append([name, case, *(f"{one:.0f}" if one else "" for one in figures), *ratios])
    cpu = ["thread CPU ms", "worker CPU ms", "server CPU ms", "step ratio", "thread ratio"]
    print(report.table(["shape", "case", "rows MB", "sleep ms", "step ms", *cpu], rows))
