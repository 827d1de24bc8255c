"""``if_lost="restore"``: returns a run's job and tables to the last complete checkpoint of its schedule."""

from __future__ import annotations

import json
import time

from torch import nn

from evershard._local_state.team import Team
from evershard._run.stored import description, ownership, saved
from evershard._run.stored.cursor import decode
from evershard._run.stored.membership import Membership
from evershard._torch.optim import Optimizer
from evershard._torch.tables import rules
from evershard.errors import EvershardError, InvalidArgument, LocalStateLost, Unavailable
from evershard.job import step_of

_RETRY_SECONDS, _TURN_SECONDS_MAX = 0.5, 300.0


def restore(job: Membership, model: nn.Module, optimizer: Optimizer, team: Team) -> str:
    """All ranks of `team` call this, and have new workers afterwards. Returns what it has cost, as a predicate."""
    lost, name, failure = job.join().clock, "", None
    tables, last = [weight.table for weight in optimizer.table_weights], decode(job.join().cursor)
    with team.patiently():
        try:
            if not team.rank:
                names = [*description.describe(job.name, model)["tables"], *(one.name for one in tables)]
                names = ownership.own_tables(job.cluster, job.name, names)
                if team.size < job.size:
                    _require_stopped_workers(job)
                name = _request(job, names)
        except EvershardError as error:
            failure = error
    name, reason = json.loads(team.gather(json.dumps([name, str(failure)]).encode())[0])
    what = f"has lost its local state at clock {lost}"
    if not name:
        raise LocalStateLost(f"run {job.name!r} {what}, and cannot restore a checkpoint: {reason}") from failure
    worker = optimizer.worker = job.join_restored()
    for member in optimizer.table_members:
        member.reopen_tables()
    # The checkpoint may have other rates. This keeps the script's rules valid, and makes the first step set them.
    trained = [weight.table for weight in optimizer.table_weights if rules.rule_of(weight.table) is not None]
    job.cluster._catalog.scheduled -= {one.name for one in trained}
    job.cluster._catalog.mark_scheduled(trained)
    restored = decode(worker.cursor)
    cost, unit = (last.step - restored.step, "step") if last and restored else (lost - worker.clock, "commit")
    what += f", and has restored checkpoint {name!r} of clock {worker.clock}, which costs {cost} {unit}"
    what += "s" * (cost != 1)
    if not worker.clock:
        # This start has skipped what only a new run does, such as start_from.
        raise LocalStateLost(f"run {job.name!r} {what}: start it again to train from the beginning")
    return what


def _request(job: Membership, tables: list[str]) -> str:
    """The servers run one restore at a time. A repeated request cannot restore twice, because its worker is fenced."""
    deadline = time.monotonic() + _TURN_SECONDS_MAX
    while True:
        try:
            return step_of(job.join()).handle.local_states().restore_job(tables)
        except Unavailable:
            if time.monotonic() > deadline:
                raise
        time.sleep(_RETRY_SECONDS)


def _require_stopped_workers(job: Membership) -> None:
    """A restore also takes back the steps of the other independent workers, and nothing restarts a finished one."""
    workers = saved.workers_of(job.cluster, job.name)
    if ranks := [one["rank"] for one in workers if one["rank"] != job.rank and one["state"] in ("live", "done")]:
        raise InvalidArgument(
            f"the independent workers {ranks} are running or have finished, and would lose their steps. Pass "
            "if_lost='continue', or use cluster.restore() and start all workers again"
        )
