"""OpenEmbedding, the peer for sparse cases, through the C library in its source package.

One worker triggers each update, and a pull waits for the update of the previous step. The all-reduce that
precedes an update in real training is left out, which favors the peer.
"""

from __future__ import annotations

import ctypes
import os
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache, partial
from multiprocessing.connection import Connection
from typing import Any

import numpy as np
import report
import runner
from workload import LEARNING_RATE, Workload

INSTALL = f"OPENEMBEDDING_LIB names no file; {report.INSTALL_PEERS}"
HOST = b"127.0.0.1"


class Handle(ctypes.c_void_p):
    """An opaque pointer. ctypes would convert a plain `c_void_p` result to an int."""


def installed() -> bool:
    return os.path.isfile(os.environ.get("OPENEMBEDDING_LIB", ""))


@cache
def exb(name: str, returns: Any = Handle) -> Any:
    """The C function `exb_<name>`."""
    os.environ.setdefault("GLOG_minloglevel", "3")
    function = ctypes.CDLL(os.path.abspath(os.environ["OPENEMBEDDING_LIB"]))[f"exb_{name}"]
    function.restype = returns
    return function


def checked(name: str, *args: object) -> None:
    if not exb(name, ctypes.c_bool)(*args):
        raise RuntimeError(f"exb_{name} failed: {exb('last_error', ctypes.c_char_p)().decode()}")


class Table:
    """One worker's connection to the table."""

    def __init__(self, master: bytes, workload: Workload, workers: int) -> None:
        self.dim, self.version = workload.dim, 0
        self.context = exb("context_initialize")(exb("connect")(b"", master, HOST), workers, 1)
        self.storage = exb("create_storage")(self.context, -1)
        shape = ctypes.c_uint64(workload.rows), ctypes.c_size_t(workload.dim)
        self.variable = exb("create_variable")(self.storage, *shape, b"float32")
        exb("set_initializer")(self.variable, exb("create_initializer")(b"uniform"))
        optimizer = exb("create_optimizer")(b"adagrad")
        exb("set_optimizer_property")(optimizer, b"learning_rate", str(LEARNING_RATE).encode())
        exb("set_optimizer")(self.variable, optimizer)

    def pull(self, ids: np.ndarray) -> np.ndarray:
        rows, keys = np.empty((len(ids), self.dim), np.float32), (ids.ctypes, ctypes.c_size_t(len(ids)))
        pending = exb("pull_weights")(self.variable, *keys, ctypes.c_int64(self.version))
        checked("pull_wait", pending, *keys, rows.ctypes)
        return rows

    def push(self, ids: np.ndarray, gradients: np.ndarray) -> None:
        checked(
            "wait",
            exb("push_gradients")(self.variable, ids.ctypes, ctypes.c_size_t(len(ids)), gradients.ctypes),
        )

    def update(self) -> None:
        checked("wait", exb("update_weights")(self.storage))
        self.version += 1

    def barrier(self) -> None:
        exb("barrier")(self.context, b"bench", None)


def serve(pipe: Connection) -> None:
    master = ctypes.create_string_buffer(128)
    exb("master_endpoint")(exb("master_start")(HOST), master)
    server = exb("server_start")(exb("connect")(b"", master.value, HOST))
    pipe.send(master.value)
    exb("server_join")(server)


@contextmanager
def client(
    master: bytes, workload: Workload, case: str, workers: int, rank: int
) -> Iterator[runner.Operation]:
    table, ids, gradients = Table(master, workload, workers), workload.ids(), workload.gradients()
    table.barrier()
    for chunk, rows in workload.all_rows(workload.batch):
        table.pull(chunk[:1])  # Waits for the previous update.
        if rank == 0:
            table.push(chunk, rows)
        table.barrier()
        table.update()

    def step() -> None:
        batch = next(ids)
        table.pull(batch)
        table.push(batch, next(gradients))
        table.update()

    yield step if case == "step" else lambda: table.pull(next(ids))
    # Releases the workers that began one more step before the deadline.
    table.update()


def measure(workload: Workload, case: str, workers: int, seconds: float) -> runner.Result:
    with runner.child(serve) as (pid, pipe):
        return runner.measure(
            partial(client, runner.receive(pipe), workload, case, workers), [pid], workers, seconds
        )
