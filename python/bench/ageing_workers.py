"""The workers of the ageing soak. Each is a process, so that the sampling does not count toward its resources."""

from __future__ import annotations

import multiprocessing
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from multiprocessing.connection import Connection

import numpy as np

import evershard as es

TABLE = JOB = "soak"
DIM = 4
#: Steps take these in turn, which keeps the sums exact for a billion pushes.
BATCHES = np.arange(512, dtype=np.uint64).reshape(64, 8)
GRADIENTS = np.full((8, DIM), -1, np.float32)
TIMEOUT_SECONDS = 600

Step = Callable[[es.Worker, es.Table], None]


def tiny_step(worker: es.Worker, table: es.Table) -> None:
    ids = BATCHES[worker.clock % len(BATCHES)]
    worker.pull(table, ids)
    worker.push(table, ids, GRADIENTS)
    worker.tick()


@dataclass(frozen=True)
class Training:
    endpoints: tuple[str, ...]
    ranks: int
    checkpoints: es.CheckpointEvery
    step: Step


def serve(training: Training, rank: int, orders: Connection) -> None:
    """Trains as many steps as each order says, and leaves at 0. Answers the join and each order."""
    with es.connect(training.endpoints) as cluster:
        table = cluster.table(TABLE)
        with cluster.job(JOB, training.ranks, lease=60, checkpoints=training.checkpoints).worker(rank) as worker:
            orders.send(None)
            while steps := orders.recv():
                for _ in range(steps):
                    training.step(worker, table)
                orders.send(None)
    orders.send(None)


@dataclass(frozen=True)
class WorkerProcess:
    pid: int
    orders: Connection

    def wait(self) -> None:
        if not self.orders.poll(TIMEOUT_SECONDS):
            raise TimeoutError(f"worker process {self.pid} did not answer within {TIMEOUT_SECONDS} s")
        try:
            self.orders.recv()
        except EOFError:
            raise RuntimeError(f"worker process {self.pid} has exited: see its error above") from None

    def leave(self) -> None:
        self.orders.send(0)
        self.wait()


@contextmanager
def started(training: Training, rank: int) -> Iterator[WorkerProcess]:
    """A worker that has joined. It gets SIGKILL at the end of the block."""
    context = multiprocessing.get_context("forkserver")
    ours, theirs = context.Pipe()
    process = context.Process(target=serve, args=(training, rank, theirs))
    with theirs:
        process.start()
    try:
        assert process.pid
        worker = WorkerProcess(process.pid, ours)
        worker.wait()
        yield worker
    finally:
        process.kill()
        process.join(TIMEOUT_SECONDS)
        ours.close()


def train(workers: list[WorkerProcess], steps: int) -> int:
    """Returns how much that adds to the sum of the table."""
    for worker in workers:
        worker.orders.send(steps)
    for worker in workers:
        worker.wait()
    return len(workers) * steps * GRADIENTS.size
