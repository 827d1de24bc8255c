"""Measures how much longer steps and calls take when a random server freezes or is killed at a random time, at R=3.

One process trains a run that has a checkpoint every second. Each other process repeats one call in its own namespace.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import multiprocessing
import os
import pathlib
import random
import signal
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from multiprocessing.synchronize import Event

import cli
import numpy as np
import recording
import torch
from monitor import wait_caught_up
from system_evershard import local

import evershard as es
import evershard.torch as est

#: How long a node stays down. Without the rule that ends calls to it, they take 4 to 6 s.
DOWN_SECONDS = 2.5
#: Times the block that it encloses.
Timed = Callable[[], AbstractContextManager[None]]


def new_model() -> torch.nn.Module:
    return torch.nn.Sequential(torch.nn.Embedding(1000, 8), torch.nn.Linear(8, 1))


def open_run(cluster: es.Cluster, checkpoints: es.CheckpointEvery | None = None, stage: str | None = None) -> est.Run:
    rule = es.Adagrad(lr=0.1)
    return est.Run(cluster, "run", new_model(), rule, local=torch.optim.Adam, checkpoints=checkpoints, stage=stage)


def train(run: est.Run) -> Iterator[None]:
    for _ in run.batches(range(10**9), seek=True):
        yield
        run.model(torch.arange(100)).sum().backward()
        run.optimizer.step()
        run.optimizer.zero_grad()


def step(cluster: es.Cluster, url: str, timed: Timed) -> Iterator[None]:
    with open_run(cluster, es.CheckpointEvery(url, seconds=1, keep_last=2)) as run:
        steps = train(run)
        while True:
            with timed():
                next(steps)
            yield


def set_optimizer(cluster: es.Cluster, _url: str, timed: Timed) -> Iterator[None]:
    table = cluster.create_table("items", dim=8, optimizer=es.SGD(lr=1.0))
    for number in itertools.count(2):
        with timed():
            table.set_optimizer(es.SGD(lr=1 / number))
        yield


def create_table(cluster: es.Cluster, _url: str, timed: Timed) -> Iterator[None]:
    while True:
        with timed():
            cluster.create_table("items", dim=8)
        cluster.drop_table("items")
        yield


def load(cluster: es.Cluster, _url: str, timed: Timed) -> Iterator[None]:
    with open_run(cluster) as run:
        list(itertools.islice(train(run), 3))
    while True:
        with timed():
            est.load(cluster, "run", new_model())
        yield


def close_run(cluster: es.Cluster, _url: str, timed: Timed) -> Iterator[None]:
    for number in itertools.count():
        with contextlib.ExitStack() as opened:
            # Without a new stage, the finished run would train nothing.
            run = opened.enter_context(open_run(cluster, stage=f"stage-{number}"))
            list(itertools.islice(train(run), 3))
            with timed():
                opened.close()
        yield


def checkpoint(cluster: es.Cluster, url: str, timed: Timed) -> Iterator[None]:
    table = cluster.create_table("items", dim=8)
    for number in itertools.count():
        table.assign(np.arange(100), np.full((100, 8), number, np.float32))
        with timed():
            cluster.checkpoint(url, f"number-{number}")
        yield


#: Each with the longest pause before it is repeated.
CALLS = {step: 0.05, set_optimizer: 0.4, create_table: 0.4, load: 0.4, close_run: 0.4, checkpoint: 0.8}


@contextlib.contextmanager
def logged(path: pathlib.Path) -> Iterator[None]:
    began = time.time()
    yield
    with path.open("a") as file:
        print(began, time.time(), file=file)


def repeat(name: str, endpoints: list[str], folder: pathlib.Path, stop: Event) -> None:
    call = next(one for one in CALLS if one.__name__ == name)
    torch.set_num_threads(1)
    with es.connect(endpoints, namespace=name.replace("_", "-")) as cluster:
        for _ in call(cluster, (folder / "checkpoints").as_uri(), functools.partial(logged, folder / name)):
            if stop.wait(random.uniform(0, CALLS[call])):
                break


def disturb(cluster: es.LocalCluster, fault: str) -> tuple[float, float]:
    """Returns when the node was down."""
    wait_caught_up(cluster)
    time.sleep(1 + random.random())
    node = random.randint(1, 3)
    pid = cluster.pid(node)
    began = time.time()
    os.kill(pid, signal.SIGSTOP) if fault == "freeze" else cluster.kill_node(node)
    time.sleep(DOWN_SECONDS)
    os.kill(pid, signal.SIGCONT) if fault == "freeze" else cluster.start_node(node)
    return began, time.time()


def run(args: cli.Args) -> None:
    context = multiprocessing.get_context("spawn")
    stop = context.Event()
    with local(3) as cluster, tempfile.TemporaryDirectory() as home:
        folder = pathlib.Path(home)
        names = [call.__name__ for call in CALLS]
        callers = [context.Process(target=repeat, args=(name, cluster.endpoints, folder, stop)) for name in names]
        try:
            for caller in callers:
                caller.start()
            while not all((folder / name).exists() for name in names) and all(one.is_alive() for one in callers):
                time.sleep(0.1)
            time.sleep(5)
            calm_until = time.time()
            outages = {fault: [disturb(cluster, fault) for _ in range(args.kills)] for fault in ("freeze", "kill")}
        finally:
            stop.set()
            for caller in callers:
                caller.join(60)
                caller.kill()
        print(f"{'seconds':16}{'usual':>8}{'longest in freezes':>20}{'longest in kills':>20}")
        for name, caller in zip(names, callers):
            spans = np.loadtxt(folder / name)
            usual = statistics.median(end - start for start, end in spans if end < calm_until)
            longest = []
            for fault, times in outages.items():
                during = [[end - start for start, end in spans if start < up and end > down] for down, up in times]
                each = [max(some) for some in during if some]
                recording.add(f"{name} in a {fault}", *each)
                longest.append(max(each))
            failure = "  FAILED" if caller.exitcode else ""
            print(f"{name:16}{usual:8.2f}{longest[0]:20.2f}{longest[1]:20.2f}{failure}")
    if any(caller.exitcode for caller in callers):
        raise SystemExit("a call has failed")
