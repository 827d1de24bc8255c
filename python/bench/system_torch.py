"""PyTorch RPC, the peer for dense cases. It is limited to TCP, as between two machines."""

from __future__ import annotations

import importlib.util
import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from multiprocessing.connection import Connection
from typing import Any

import runner
from workload import DENSE_FLOATS, LEARNING_RATE, Workload, values

INSTALL = "install the python3-torch package, or run `pip install torch`"
PARAMETERS: dict[str, Any] = {}


def installed() -> bool:
    return importlib.util.find_spec("torch") is not None


def join(rendezvous: str, rank: int, workers: int) -> Any:
    """Joins the RPC group, in which rank 0 is the server. Returns `torch`, which is slow to import."""
    os.environ.update(GLOO_SOCKET_IFNAME="lo", TP_SOCKET_IFNAME="lo", OMP_NUM_THREADS="1")
    torch = importlib.import_module("torch")
    torch.set_num_threads(1)
    if rank == 0:
        PARAMETERS["dense"] = torch.randn(DENSE_FLOATS)
    rpc = importlib.import_module("torch.distributed.rpc")
    options = rpc.TensorPipeRpcBackendOptions(init_method=rendezvous, _transports=["uv"], _channels=["basic"])
    rpc.init_rpc(f"rank{rank}", rank=rank, world_size=workers + 1, rpc_backend_options=options)
    return torch


def read() -> Any:
    return PARAMETERS["dense"]


def apply(gradient: Any) -> None:
    PARAMETERS["dense"].add_(gradient, alpha=-LEARNING_RATE)


def serve(pipe: Connection, rendezvous: str, workers: int) -> None:
    # Killing the workers after a run would log a warning for each connection.
    os.environ.update(TORCH_CPP_LOG_LEVEL="ERROR", GLOG_minloglevel="2")
    join(rendezvous, 0, workers)
    pipe.poll(None)


@contextmanager
def client(rendezvous: str, case: str, workers: int, rank: int) -> Iterator[runner.Operation]:
    torch, gradients = join(rendezvous, rank + 1, workers), values(1, DENSE_FLOATS)
    call = partial(torch.distributed.rpc.rpc_sync, "rank0")
    if case == "dense-pull":
        yield lambda: call(read).numpy()
    else:
        yield lambda: call(apply, (torch.from_numpy(next(gradients)[0]),))


def measure(_workload: Workload, case: str, workers: int, seconds: float) -> runner.Result:
    with tempfile.TemporaryDirectory(prefix="evershard-bench-") as directory:
        rendezvous = f"file://{directory}/rendezvous"
        with runner.child(serve, rendezvous, workers) as (pid, _):
            return runner.measure(partial(client, rendezvous, case, workers), [pid], workers, seconds)
