"""Refuses the first step of a script that starts from the beginning on rows that an earlier run has trained.

Rows that differ from the model's prove nothing, since another rank may just have uploaded its own. So the first step
of a run records its start in `uploaded.STARTS`, in one row for each table, rank and set of local parameters. The row
has a fingerprint of how often those parameters were written. A run that loads them, even before `convert`, has another
one, while the random seed does not matter.
"""

from __future__ import annotations

import contextlib
import weakref
import zlib
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import torch.distributed as dist
from torch import nn

from evershard._torch.compat import private
from evershard._torch.grad import Handle, Member, local_layers
from evershard._torch.ranks import world_size
from evershard._torch.tables import uploaded
from evershard.errors import EvershardError, UnknownTable
from evershard.hashing import hash_ids

#: The values of ``Member.rows_begin_with``, which is None while nothing explains the table's rows.
NEW_ROWS, LOADED_ROWS = "new rows", "loaded rows"
#: The fingerprint of a run that began with a loaded state. It matches every run that loads no layer.
_ANY = 0


def watch(model: nn.Module, members: Sequence[Member]) -> None:
    """Makes the first step of the members check how the model has started."""
    earlier = {member.start_check for member in members if isinstance(member.start_check, Start)}
    start = Start(
        [model, *(other for one in earlier for other in one.models)],
        [*members, *(other for one in earlier for other in one.members)],
    )
    for member in start.members:
        member.start_check = start


@contextlib.contextmanager
def loading(members: Sequence[Member]) -> Iterator[None]:
    """Surrounds the load of a state that the members resume from, unless it raises."""
    before = [member.rows_begin_with for member in members]
    for member in members:
        member.rows_begin_with = LOADED_ROWS
    try:
        yield
    except BaseException:
        for member, begins_with in zip(members, before):
            member.rows_begin_with = begins_with
        raise


class Start:
    """The start of one model's training. `models` are the modules by which it is known, such as its DDP wrapper."""

    def __init__(self, models: Iterable[nn.Module], members: Iterable[Member]):
        self.models = weakref.WeakSet(models)
        self.members = list(dict.fromkeys(members))
        self._is_over = False

    def before_push(self, member: Member, worker: Any) -> None:
        """Checks the start, at the first step."""
        if not self._is_over and _is_recorder(member, worker) and (mixed := self.record(self.members, worker, False)):
            raise RuntimeError(
                f"an earlier run has trained the tables {mixed}, and this one has loaded no checkpoint, so it would "
                "mix their rows with a fresh start: load a checkpoint before the first step. To train new layers on "
                "these rows, call layer.load_state_dict(layer.state_dict()) on one of them. To start from new rows, "
                "use another name, convert(if_exists='replace') or Run(fresh=True)"
            )

    def after_push(self, member: Member, worker: Any) -> None:
        """Records the start, at the first step."""
        # torch.distributed.checkpoint takes a step without gradients before it loads.
        if self._is_over or not any(handle.steps for _, handle in member.cluster_weights()):
            return
        self._is_over = True
        if _is_recorder(member, worker):
            self.record(self.members, worker)
        for one in self.members:
            one.rows_begin_with = LOADED_ROWS
            one.has_other_rows = False

    def record(self, members: Sequence[Member], worker: Any = None, writes: bool = True) -> list[str]:
        """Records that the members' tables are trained. Returns those on which this run repeats an earlier start."""
        local = {
            one
            for model in self.models
            for one in model.parameters()
            if one.requires_grad and not isinstance(one, (Handle, nn.UninitializedParameter))
        }
        by_cluster: dict[Any, dict[Any, Any]] = {}
        for member in members:
            # Otherwise everything continues from the cluster, or `convert` has compared the rows.
            if member.table_checkpoints is not None or (member.may_resume_rows and local):
                for table, handle in member.cluster_weights():
                    if handle.requires_grad:
                        by_cluster.setdefault(table.cluster, {})[table] = member.rows_begin_with
        mixed = set()
        for cluster, tables in by_cluster.items():
            # Raises the error of a pipeline's push, which must not be suppressed.
            cluster._connection()
            # A token or a quota that forbids the record must not stop training.
            with contextlib.suppress(EvershardError):
                mixed.update(_record(cluster, tables, local, worker, writes))
        return sorted(mixed)


def _is_recorder(member: Member, worker: Any) -> bool:
    """The first rank may have loaded for all, and a job that has a clock continues."""
    ranks = None if member.table_optimizer is None else member.table_optimizer.table_ranks()
    return (ranks is None or ranks.is_first) and (worker is None or not worker.clock)


def _record(cluster: Any, tables: dict[Any, Any], local: set[nn.Parameter], worker: Any, writes: bool) -> list[str]:
    rank = worker.rank if worker is not None else dist.get_rank() if world_size() else 0
    shapes = sorted(tuple(one.shape) for one in local)
    fingerprint = _number(sorted(private.version_of(one) for one in local))
    job, epoch = (0, 0) if worker is None else (_number(worker.job.name), worker.epoch)
    try:
        starts = cluster.table(uploaded.STARTS)
    except UnknownTable:
        if not writes:
            return []
        starts = cluster.create_table(uploaded.STARTS, 3)
    ids = hash_ids([repr((table.name, table.number, rank, shapes)) for table in tables])
    rows, exist = starts.pull(ids, return_exists=True)
    matching = (fingerprint,) if local_layers.has_loaded(local) else (_ANY, fingerprint)
    mixed = []
    for (table, begins_with), row, exists in zip(tables.items(), rows, exist):
        # A worker that repeats the first step of its job resumes. A recreated job counts epochs from 1.
        is_same_job = worker is not None and row[1] == job and row[2] < epoch
        if not exists or begins_with == NEW_ROWS:
            row[0] = _ANY if begins_with == LOADED_ROWS else fingerprint
        elif begins_with is None and row[0] in matching and not is_same_job:
            mixed.append(table.name)
        row[1:] = job, epoch
    if writes:
        starts.assign(ids, rows)
    return mixed


def _number(value: Any) -> int:
    """A positive hash that float32 holds exactly."""
    return 1 + zlib.crc32(repr(value).encode()) % (1 << 23)
