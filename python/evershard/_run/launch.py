"""Gives a run its process group, and makes its tables and its job start or resume together."""

from __future__ import annotations

import operator
import os
import secrets
import time
from collections.abc import Mapping
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from evershard._torch.model import before_replacing, convert
from evershard._torch.ranks import device_for, world_size
from evershard.cluster import Cluster
from evershard.errors import Conflict, InvalidArgument
from evershard.launch import from_environment


def join_ranks(device: torch.device) -> bool:
    """Initializes the process group under a launcher, unless the script has. Returns whether this call did."""
    if world_size() or from_environment().world_size == 1:
        return False
    if device.type == "cuda":
        torch.cuda.set_device(device)
    store, rank, size = next(dist.rendezvous("env://", timeout=dist.default_pg_timeout))
    store = dist.PrefixStore(_agree_on_prefix(dist.PrefixStore("evershard/start", store), rank, size), store)
    dist.init_process_group("nccl" if device.type == "cuda" else "gloo", store=store, rank=rank, world_size=size)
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
    return rank, workers


def leave_ranks() -> None:
    if world_size():
        dist.destroy_process_group()


def open_tables(
    cluster: Cluster, name: str, model: nn.Module, rule: Any, fresh: bool, options: Mapping[str, Any], device: Any
) -> None:
    """Converts the model. With `fresh`, it removes the job just before the tables."""
    jobs = [job for job in cluster.jobs() if job["name"] == name]
    if fresh:
        # No rank joins before all have answered. A job that a restart finds was created after its tables.
        has_restarted = from_environment().restart_count or os.environ.get("SLURM_RESTART_COUNT", "0") != "0"
        fresh = not _on_any_rank(bool(has_restarted and jobs), device)
    if not fresh and rule is not None and _has_lost_tables(cluster, name, jobs):
        raise Conflict(
            f"job {name!r} has trained, but its tables do not exist: restore a checkpoint, use another name, or start "
            "again with fresh=True"
        )
    if rule is not None:
        token = before_replacing.set(lambda: cluster.remove_job(name) if jobs else None)
        try:
            convert(model, cluster, rule, name=name, if_exists="replace" if fresh else "resume", **options)
        finally:
            before_replacing.reset(token)


def _has_lost_tables(cluster: Cluster, name: str, jobs: list[dict[str, Any]]) -> bool:
    has_trained = any(worker["clock"] for job in jobs for worker in job["workers"])
    return has_trained and not any(table == name or table.startswith(f"{name}.") for table in cluster.tables())


def _on_any_rank(value: bool, device: torch.device) -> bool:
    if world_size() <= 1:
        return value
    total = torch.tensor([int(value)], device=device_for(None, device))
    dist.all_reduce(total)
    return bool(total)
