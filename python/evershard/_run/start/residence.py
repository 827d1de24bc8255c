"""Decides whether a run trains on resident rows, and prepares its worker for that."""

from __future__ import annotations

import functools

import torch
import torch.distributed as dist
from torch import nn

from evershard._evershard import TableHandle
from evershard._local_state import board
from evershard._local_state.team import Team
from evershard._run.start import capacity
from evershard._run.start.arguments import Arguments
from evershard._run.stored import ownership
from evershard._step.first_rank import FirstRank
from evershard._step.follower import Follower
from evershard._step.holder import Holder
from evershard._step.notices import Notices, Peers
from evershard._step.resident import Resident
from evershard._step.spans import Spans
from evershard._torch.device import Pools, can_hold_rows
from evershard._torch.layers import DenseParameters, Rows, find_members
from evershard._torch.optim import Optimizer
from evershard._torch.ranks import world_size
from evershard.cluster import Cluster
from evershard.job import Worker, step_of, timeout_of

_VERSION_MIN = 16


def obstacle(cluster: Cluster, model: nn.Module, given: Arguments, workers: int) -> str | None:
    """Why the run must be stepwise, as a predicate. None if it need not. It changes nothing."""
    embeddings = [one for one in model.modules() if isinstance(one, (nn.Embedding, nn.EmbeddingBag, Rows))]
    has_dense = given.dense is not None or any(isinstance(one, DenseParameters) for one in find_members(model))
    aggregate = given.job.get("aggregate") or "sum"
    reasons = (
        (given.resident is False, "has resident=False"),
        (has_dense, "has dense layers on the cluster"),
        (not given.is_distributed, "has independent workers"),
        (given.distributed == "sharded", "has distributed='sharded'"),
        (workers > 1 and aggregate != "sum", f"has several ranks and aggregate={aggregate!r}"),
        (world_size() > 1 and dist.get_backend() == "mpi", "has ranks on MPI, which has no key-value store"),
        (given.overlap is not None, f"has overlap={given.overlap}, which says when each step is durable"),
        (given.mirror is True, "has mirror=True, which protects each step"),
        (any(one.max_norm is not None for one in embeddings), "has an embedding with max_norm"),
    )
    if reason := next((text for applies, text in reasons if applies), None):
        return reason
    version = cluster.routing()["cluster_version"]
    return f"is on cluster version {version}, which is below {_VERSION_MIN}" if version < _VERSION_MIN else None


def preference(cluster: Cluster, name: str, optimizer: Optimizer, has_each_step_call: bool, rank: int) -> str | None:
    """Why resident rows would only slow the run down, as a predicate. The first loop knows that."""
    if has_each_step_call:
        return "has a function of after_step() for every step"
    trained = [one.table.name for one in optimizer.table_weights if one.handle.is_trained]
    if rank or (shared := ownership.find_shared(cluster, name, trained, skips_finished=True)) is None:
        return None
    table, job = shared
    return f"trains table {table!r}, which job {job!r} may train too"


def begin(worker: Worker, optimizer: Optimizer, given: Arguments, team: Team, token: str) -> None:
    """Follows the load of the run's state, on all ranks. The worker's ticks are local from now on.

    `token` identifies this start.
    """
    cluster, step = worker.job.cluster, step_of(worker)

    def trained() -> list[TableHandle]:
        native = cluster._unsettled()
        return [one.table._in(cluster, native) for one in optimizer.table_weights if one.handle.is_trained]

    schedule = given.job.get("checkpoints")
    spans = Spans(0 if schedule is None else schedule.steps)
    notices = None if team.size == 1 else Notices(board.connect(f"notices/{token}"), team.rank, team.size)
    # This is also the collective that must follow the notices' creation.
    common = (step.queue, trained, capacity.agree(given.cache_bytes, team), timeout_of(worker.job))
    resident: Resident
    if notices is None:
        resident = Holder(*common, spans)
    else:
        peers = Peers(notices, team.gather_short)
        resident = Follower(*common, peers) if team.rank else FirstRank(*common, spans, peers)
    if (device := _accelerator(optimizer, team)) is not None:
        resident.accelerate = functools.partial(Pools, device=device, timeout=timeout_of(worker.job))
    for weight in optimizer.table_weights:
        weight.handle.rows_device = device
    step.reside(resident, cluster)


def _accelerator(optimizer: Optimizer, team: Team) -> torch.device | None:
    """The one that has all tables. A collective, because all ranks must use the same arithmetic."""
    device, *others = {weight.handle.like.device for weight in optimizer.table_weights}
    return device if all(team.numbers(not others and can_hold_rows(device))) else None
