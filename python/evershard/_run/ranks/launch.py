"""Gives a run its process group, its rank and its device."""

from __future__ import annotations

import datetime
import json
import operator
import os
import re
import sys
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from evershard._local_state.team import Team
from evershard._run.ranks import meeting, start_watch
from evershard._run.ranks.links import DEFAULT_SECONDS
from evershard._run.stored import slurm_tasks
from evershard._step.threads import AtExit
from evershard._torch.ranks import device_for, world_size
from evershard.errors import InvalidArgument
from evershard.launch import from_environment

#: How long a rank waits for others that have probably finished without it.
ALONE_SECONDS = 20.0
#: The ports from which a step of Slurm takes one. They are below those of `evershard.local` and of the kernel.
_SLURM_PORTS = range(15000, 20000)


def init_process_group(backend: str | None = None, *, timeout: datetime.timedelta | None = None) -> None:
    """Initializes PyTorch's default process group so that a restart never meets the addresses of dead ranks::

        est.init_process_group()
        accelerator = Accelerator()

    Call it in place of ``torch.distributed.init_process_group``, or before a library does that. `Run`, and
    Lightning under `run_trainer`, need no such call. It does nothing if the group exists, or if no launcher has
    started the script.

    From then until the first loop of a `Run`, or without one for good, this process exits with status 1 if another
    rank is killed, or is silent for the run's lease. That is 10 s until a `Run` is opened.

    Under ``srun`` without ``$RANK``, the tasks become the ranks. It then sets ``RANK``, ``WORLD_SIZE`` and
    ``LOCAL_RANK``, and unless they are set, ``MASTER_ADDR`` to the step's first node and ``MASTER_PORT``.

    Args:
        backend: by default ``"nccl"`` if CUDA is available, and otherwise ``"gloo"``. For NCCL it also selects the
            GPU of the local rank.
        timeout: of the collectives, by default 30 minutes.

    Raises:
        TimeoutError: not all ranks have called it within 30 minutes.
    """
    if world_size():
        return
    if slurm_tasks.is_unranked_task():
        _rank_slurm_task()
    if "RANK" not in os.environ:
        return
    backend = backend or ("nccl" if torch.cuda.is_available() else "gloo")
    if "nccl" in backend.lower():
        # Slurm may show each task only its own GPU.
        torch.cuda.set_device(from_environment().local_rank if torch.cuda.device_count() > 1 else 0)
    form_lasting_group(backend, timeout, DEFAULT_SECONDS)


def lacks_group() -> bool:
    """Whether a launcher has started several ranks, and the script has not initialized their process group."""
    return not world_size() and from_environment().world_size > 1


def join_ranks(device: torch.device, may_be_alone: bool, lease: float) -> bool:
    """Initializes the process group. With `may_be_alone`, it returns False if the other ranks do not come soon."""
    if device.type == "cuda":
        torch.cuda.set_device(device)
    return _form_group("nccl" if device.type == "cuda" else "gloo", None, lease, may_be_alone)


def form_lasting_group(backend: str, timeout: datetime.timedelta | None, lease: float) -> None:
    """One that ends with the process."""
    _form_group(backend, timeout, lease, may_be_alone=False)
    # After an error, NCCL would wait for collectives that never end.
    AtExit(lambda: None if hasattr(sys, "last_value") else leave_ranks())


def watch_start(team: Team, lease: float) -> None:
    """For a process group that the run has not initialized itself. All ranks must call this."""
    watch = start_watch.active()
    flags = team.gather_fixed(bytes([watch is not None, "MASTER_ADDR" in os.environ]))
    if watch is not None and all(is_watched for is_watched, _ in flags):
        watch.links.seconds = lease
    elif all(has_address for _, has_address in flags):
        links = start_watch.begin(team.rank, team.size, lease).links
        token, port = json.loads(team.gather(json.dumps([links.token, links.port]).encode())[0])
        if team.rank:
            meeting.link(links, port, token)


def _form_group(backend: str, timeout: datetime.timedelta | None, lease: float, may_be_alone: bool) -> bool:
    for variable in ("MASTER_ADDR", "MASTER_PORT"):
        if not os.environ.get(variable):
            raise ValueError(f"${variable} is not set, so the ranks cannot meet: set it, or start them with torchrun")
    rank, size = from_environment()[:2]
    watch = start_watch.begin(rank, size, lease, from_environment().restart_count > 0)
    with start_watch.ending_on_error():
        try:
            store = meeting.open_store(watch, datetime.timedelta(seconds=ALONE_SECONDS) if may_be_alone else None)
        except (RuntimeError, TimeoutError):
            if not may_be_alone:
                raise
            watch.end()
            return False
        store = dist.PrefixStore(meeting.meet(store, watch), store)
        # NCCL's own default is a third of this.
        timeout = timeout or dist.default_pg_timeout
        dist.init_process_group(backend, store=store, rank=rank, world_size=size, timeout=timeout)
    return True


def _rank_slurm_task() -> None:
    given = os.environ
    given["RANK"] = given["SLURM_PROCID"]
    given["WORLD_SIZE"] = given["SLURM_STEP_NUM_TASKS"]
    given["LOCAL_RANK"] = given["SLURM_LOCALID"]
    # The first node of "gpu[07-09,12],big3" is gpu07.
    given.setdefault("MASTER_ADDR", re.sub(r"\[(\d+)[^]]*]", r"\1", given["SLURM_STEP_NODELIST"]).partition(",")[0])
    step = int(given["SLURM_JOB_ID"]) + 997 * int(given["SLURM_STEP_ID"])
    given.setdefault("MASTER_PORT", str(_SLURM_PORTS[step % len(_SLURM_PORTS)]))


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
