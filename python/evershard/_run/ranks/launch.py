"""Gives a run its process group, its rank and its device."""

from __future__ import annotations

import datetime
import operator
import os
import secrets
import time
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from evershard._torch.ranks import device_for, world_size
from evershard.errors import InvalidArgument
from evershard.launch import from_environment

#: How long a rank waits for others that have probably finished without it.
ALONE_SECONDS = 20.0


def lacks_group() -> bool:
    """Whether a launcher has started several ranks, and the script has not initialized their process group."""
    return not world_size() and from_environment().world_size > 1


def join_ranks(device: torch.device, may_be_alone: bool) -> bool:
    """Initializes the process group. With `may_be_alone`, it returns False if the other ranks do not come soon."""
    if device.type == "cuda":
        torch.cuda.set_device(device)
    timeout = datetime.timedelta(seconds=ALONE_SECONDS) if may_be_alone else dist.default_pg_timeout
    try:
        store, rank, size = next(dist.rendezvous("env://", timeout=timeout))
    except (RuntimeError, TimeoutError):
        if may_be_alone:
            return False
        raise
    store.set_timeout(dist.default_pg_timeout)
    store = dist.PrefixStore(_agree_on_prefix(dist.PrefixStore("evershard/start", store), rank, size), store)
    # NCCL's own default is a third of this.
    backend, timeout = "nccl" if device.type == "cuda" else "gloo", dist.default_pg_timeout
    dist.init_process_group(backend, store=store, rank=rank, world_size=size, timeout=timeout)
    return True


def _agree_on_prefix(store: Any, rank: int, size: int) -> str:
    """A new one for each start. The store of torchrun keeps the addresses of the ranks that it has replaced.

    Hosts differ in their count of restarts, so each rank asks the first under a random name.
    """
    own = secrets.token_hex(8)
    if rank:
        store.set(f"name/{rank}", own)
        prefix = str(store.get(f"answer/{own}").decode())
        store.add(f"ready/{prefix}/{rank}", 1)
        return prefix
    deadline = time.monotonic() + dist.default_pg_timeout.total_seconds()
    waiting = list(range(1, size))
    while waiting := [other for other in waiting if not store.add(f"ready/{own}/{other}", 0)]:
        if time.monotonic() > deadline:
            raise TimeoutError(f"the ranks {waiting} have not started their Run: see their errors")
        for other in waiting:
            store.set(f"answer/{store.get(f'name/{other}').decode()}", own)
        time.sleep(0.01)
    return own


def find_rank(rank: int | None, workers: int | None) -> tuple[int, int]:
    """The rank and the number of workers: as given, or else those of the process group or the launcher."""
    if rank is None and workers is None:
        return (dist.get_rank(), world_size()) if world_size() else from_environment()[:2]
    if rank is None or workers is None or not 0 <= operator.index(rank) < operator.index(workers):
        raise InvalidArgument(f"pass rank= and workers= together, with 0 <= rank < workers, not {rank} and {workers}")
    return operator.index(rank), operator.index(workers)


def leave_ranks() -> None:
    if world_size():
        dist.destroy_process_group()


def find_device(model: nn.Module, device: Any) -> torch.device:
    """As given, or else the model's. ``"cuda"`` stands for the GPU of the local rank."""
    if device is None:
        devices = (one.device for one in model.parameters() if one.device.type not in ("cpu", "meta"))
        return next(devices, torch.device("cpu"))
    found = torch.device(device)
    if found.type == "cuda":
        if found.index is None and "LOCAL_RANK" in os.environ and torch.cuda.device_count() > 1:
            found = torch.device("cuda", from_environment().local_rank)
        found = torch.device("cuda", torch.cuda.current_device()) if found.index is None else found
        torch.cuda.set_device(found)
    return found


def on_any_rank(value: bool, device: torch.device) -> bool:
    if world_size() <= 1:
        return value
    total = torch.tensor([int(value)], device=device_for(None, device))
    dist.all_reduce(total)
    return bool(total)
