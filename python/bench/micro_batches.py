"""The cases of `make bench-compare` in which the 26 tables accumulate gradients, on one and two ranks.

A step has `length` times the batch and the sleep of `run`, in four micro-batches. The first rank is the caller. The
others run this file, and pause with it, because each step has a collective.
"""

from __future__ import annotations

import datetime
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from pathlib import Path

import runner
import torch
import torch.distributed as dist
import training

import evershard as es
import evershard.torch as est

PASSES = 4
SLEEP_SECONDS = 0.05
#: Longer than the turns of the other sides.
PAUSE_MAX = datetime.timedelta(minutes=30)


def batches(steps: int, length: int) -> list[torch.Tensor]:
    return [part for ids in training.batches(steps * length) for part in ids.chunk(PASSES // length)]


def stepping(
    model: Callable[[torch.Tensor], torch.Tensor],
    loader: Iterable[torch.Tensor],
    optimizer: torch.optim.Optimizer | None = None,
    no_sync: Callable[[], AbstractContextManager[object]] = nullcontext,
) -> Iterator[None]:
    """Trains, and yields after the last backward pass of each step."""
    for at, ids in enumerate(loader, 1):
        is_last = at % PASSES == 0
        with nullcontext() if is_last else no_sync():
            rows = model(ids)
            time.sleep(SLEEP_SECONDS * len(ids) / training.BATCH)
            rows.mean(1).square().mean().backward()
        if is_last:
            yield
            if optimizer is not None:
                optimizer.step()
                optimizer.zero_grad()


@contextmanager
def rank(cluster: es.Cluster, steps: int, length: int) -> Iterator[Iterator[None]]:
    """One rank's loop. It runs to its end, so that all ranks leave together."""
    torch.set_num_threads(1)
    with est.Run(cluster, "micro", training.Model(layers=0), es.Adagrad(lr=training.RATE), overlap=True) as job:
        no_sync = job.model.no_sync if dist.is_initialized() else nullcontext
        loop = stepping(job.model, job.batches(batches(steps, length)), job.optimizer, no_sync)
        yield loop
        for _ in loop:
            pass


def join_group(store: str, number: int, size: int) -> None:
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    dist.init_process_group("gloo", store, PAUSE_MAX, size, number)


@contextmanager
def started(cluster: es.LocalCluster, steps: int, length: int, size: int) -> Iterator[Iterator[None]]:
    """The loop of the first of `size` ranks."""
    with ExitStack() as stack:
        store = Path(stack.enter_context(tempfile.TemporaryDirectory()), "group").as_uri()
        others = []
        for number in range(1, size):
            arguments = [",".join(cluster.endpoints), store, str(number), str(size), str(steps), str(length)]
            other = stack.enter_context(subprocess.Popen([sys.executable, __file__, *arguments]))
            stack.callback(other.kill)
            others.append(other)
        if others:
            join_group(store, 0, size)
            stack.callback(dist.destroy_process_group)
        with rank(cluster, steps, length) as loop:
            yield loop
        for other in others:
            other.wait(runner.TIMEOUT_SECONDS)


def follow(endpoints: str, store: str, number: str, size: str, steps: str, length: str) -> None:
    join_group(store, int(number), int(size))
    cluster = es.connect(endpoints.split(","), timeout=runner.TIMEOUT_SECONDS)
    with cluster, rank(cluster, int(steps), int(length)):
        pass
    dist.destroy_process_group()


if __name__ == "__main__":
    follow(*sys.argv[1:])
