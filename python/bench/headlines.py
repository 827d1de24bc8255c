"""The workloads of the README's step times, as steps that can pause between the turns of `make bench-compare`."""

from __future__ import annotations

import argparse
import tempfile
import time
import warnings
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from typing import NamedTuple

import monitor
import numpy as np
import runner
import system_evershard as system
import usage
from workload import Workload

import evershard as es

#: The longest wait for flushes, which would slow the other side's turn.
FLUSH_SECONDS = 15


class Step(NamedTuple):
    take: runner.Operation
    #: The seconds so far of work that only stands for the rest of the model.
    left_out: Callable[[], float] = lambda: 0.0
    #: Returns when the servers have all steps so far.
    commit: Callable[[], object] = lambda: None


@contextmanager
def standard(cluster: es.LocalCluster, _steps: int, scale: float) -> Iterator[Step]:
    workload = Workload(rows=max(round(Workload.rows * scale), 1))
    system.fill(cluster, workload)
    # A replicated shard would not flush these rows for a minute.
    if len(cluster.endpoints) == 1:
        monitor.settle(cluster, FLUSH_SECONDS)
    yield Step(system.operation(cluster, workload, "step"))


def prepare_torch() -> None:
    import torch

    torch.set_num_threads(1)
    warnings.filterwarnings("ignore", "Adam with these options updates only the rows of each batch")


def training_defaults() -> argparse.Namespace:
    import training

    parser = argparse.ArgumentParser()
    training.options(parser.add_argument)
    return parser.parse_args([])


@contextmanager
def tables(case: str, cluster: es.LocalCluster, steps: int, _scale: float) -> Iterator[Step]:
    import training

    prepare_torch()
    args = training_defaults()
    with training.started(case, cluster, training.batches(steps), args) as loop:
        yield Step(training.stepping(*loop, args).__next__, commit=loop[0].tables[0].table.size)


def fused_tables(steps: int, _scale: float) -> Step:
    import training

    prepare_torch()
    return Step(training.stepping(training.fused_kernel(), training.batches(steps), [], training_defaults()).__next__)


@contextmanager
def accumulated(ranks: int, length: int, cluster: es.LocalCluster, steps: int, _scale: float) -> Iterator[Step]:
    import micro_batches

    with micro_batches.started(cluster, steps, length, ranks) as loop:
        yield Step(loop.__next__)


def fused_accumulated(length: int, steps: int, _scale: float) -> Step:
    import micro_batches
    import training

    prepare_torch()
    loader = micro_batches.batches(steps, length)
    return Step(micro_batches.stepping(training.fused_kernel(), loader).__next__)


@contextmanager
def large(name: str, cluster: es.LocalCluster, steps: int, scale: float) -> Iterator[Step]:
    import large_steps

    prepare_torch()
    shape = large_steps.SHAPES[name].scaled(scale)
    loader = large_steps.batches(shape, steps)
    with large_steps.started(cluster, loader) as job:
        loop = large_steps.stepping(job.model, job.batches(loader), shape, job.optimizer)
        yield Step(loop.__next__, lambda: large_steps.Layers.seconds)


def fused_large(name: str, steps: int, scale: float) -> Step:
    import large_steps

    prepare_torch()
    shape = large_steps.SHAPES[name].scaled(scale)
    loop = large_steps.stepping(*large_steps.fused(large_steps.batches(shape, steps)), shape, None)
    return Step(loop.__next__, lambda: large_steps.Layers.seconds)


class Headline(NamedTuple):
    #: Takes the cluster, the number of steps to prepare, and the scale. Yields the step.
    start: Callable[[es.LocalCluster, int, float], AbstractContextManager[Step]]
    nodes: int
    #: Steps before the first turn, and the timed ones of each turn.
    warm_up: int
    steps: int
    #: The same model on FBGEMM's local tables. Takes the number of steps and the scale.
    peer: Callable[[int, float], Step] | None = None
    #: A cluster in a directory takes recovery points, and a temporary one does not.
    has_directory: bool = False


ALL = {
    "step-r1": Headline(standard, 1, 100, 300),
    "step-r3": Headline(standard, 3, 50, 150),
    "run": Headline(partial(tables, "run-default"), 3, 10, 100, fused_tables),
    "lasting": Headline(partial(tables, "run-default"), 3, 10, 400, has_directory=True),
    "micro": Headline(partial(accumulated, 1, 1), 3, 10, 15, partial(fused_accumulated, 1)),
    "micro-ranks": Headline(partial(accumulated, 2, 1), 3, 10, 10),
    "micro-long": Headline(partial(accumulated, 1, 4), 3, 3, 6, partial(fused_accumulated, 4)),
    "usual": Headline(partial(tables, "usual-default"), 3, 10, 60),
    "hstu": Headline(partial(large, "hstu"), 3, 3, 6, partial(fused_large, "hstu")),
    "ngram": Headline(partial(large, "ngram"), 3, 3, 3, partial(fused_large, "ngram")),
}


class Turns:
    """Times the turns of one workload on the servers `pids`."""

    def __init__(self, pids: list[int], step: Step, steps: int) -> None:
        self.pids = pids
        self.step = step
        self.steps = steps
        self.last = self.after_flushes()

    def after_flushes(self) -> usage.CpuSample:
        monitor.wait_for_flushes(self.pids, FLUSH_SECONDS)
        return usage.sample_cpu(self.pids)

    def clocks(self) -> np.ndarray:
        """Elapsed time, and this process's CPU time."""
        return np.array([time.monotonic(), time.process_time()]) - self.step.left_out()

    def take(self) -> dict[str, float]:
        """Milliseconds per step. Flushes count from the end of the last turn, because they also run between turns."""
        # With overlap, the first step after a pause has no commit to wait for.
        self.step.take()
        before = usage.sample_cpu(self.pids)
        start = self.clocks()
        for _ in range(self.steps):
            self.step.take()
        self.step.commit()
        seconds, cpu = self.clocks() - start
        threads = usage.cpu_by_thread(before, usage.sample_cpu(self.pids))
        previous = self.last
        self.last = self.after_flushes()
        return {
            "step_ms": 1e3 * seconds / self.steps,
            "worker_cpu_ms": 1e3 * cpu / self.steps,
            "foreground_cpu_ms": 1e3 * (sum(threads.values()) - usage.background(threads)) / self.steps,
            "flush_cpu_ms": 1e3 * usage.background(usage.cpu_by_thread(previous, self.last)) / (self.steps + 1),
        }


@contextmanager
def started(name: str, turns: int, length: float, scale: float, is_peer: bool) -> Iterator[Turns]:
    headline = ALL[name]
    steps = max(round(headline.steps * length), 1)
    # The last timed step has a batch to prefetch, like the others.
    total = headline.warm_up + turns * (steps + 1) + 2
    with ExitStack() as stack:
        pids: list[int] = []
        if is_peer:
            assert headline.peer is not None
            step = headline.peer(total, scale)
        else:
            directory = stack.enter_context(tempfile.TemporaryDirectory()) if headline.has_directory else None
            cluster = stack.enter_context(system.local(headline.nodes, dir=directory))
            step = stack.enter_context(headline.start(cluster, total, scale))
            pids = monitor.pids(cluster)
        for _ in range(headline.warm_up):
            step.take()
        yield Turns(pids, step, steps)
