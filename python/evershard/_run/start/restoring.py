"""Returns a run whose local state is lost to its last recovery point, or to the last checkpoint of its schedule."""

from __future__ import annotations

import json
import math
import time

from evershard._run.start import fresh
from evershard._run.start.parts import Parts
from evershard._run.start.recovery import tables_of
from evershard._run.stored import description, ownership, saved
from evershard._run.stored.cursor import decode, label_of
from evershard._run.stored.membership import Membership
from evershard._torch.tables import rules
from evershard.catalog import Retunable
from evershard.errors import Conflict, EvershardError, InvalidArgument, LocalStateLost, Unavailable
from evershard.job import step_of
from evershard.table import Table

_RETRY_SECONDS, _FAILING_SECONDS_MAX = 0.5, 300.0


def restore(parts: Parts, loss: str) -> str:
    """All ranks call this, and have new workers afterwards. `loss` is the message of the error that has led here.

    Returns what it has cost, as a predicate.
    """
    job = parts.member
    optimizer = parts.optimizer
    lost = job.join().clock
    last = decode(job.join().cursor)
    name: str | None = None
    failure = None
    with parts.team.patiently():
        try:
            name = None if parts.team.rank else _go_back(parts)
        except EvershardError as error:
            failure = error
    name, reason = json.loads(parts.team.gather(json.dumps([name, str(failure)]).encode())[0])
    what = f"has lost its local state at clock {lost}"
    if name is None and parts.given.if_lost is None:
        raise LocalStateLost(f"{loss}. The run cannot go back by itself: {reason}") from failure
    if name is None:
        raise LocalStateLost(f"run {job.name!r} {what}, and cannot restore a checkpoint: {reason}") from failure
    if not name:
        raise LocalStateLost(
            f"run {job.name!r} {what}, before its first recovery point was complete, and was set aside: start it "
            "again to train from the beginning"
        )
    worker = optimizer.worker = job.join_restored()
    for member in optimizer.table_members:
        member.reopen_tables()
    # The checkpoint may have other rates. This keeps the script's rules valid, and makes the first step set them.
    trained = [weight.table for weight in optimizer.table_weights if rules.rule_of(weight.table) is not None]
    job.cluster._catalog.scheduled -= {one.name for one in trained}
    job.cluster._catalog.mark_scheduled(trained)
    restored = decode(worker.cursor)
    cost, unit = (last.step - restored.step, "step") if last and restored else (lost - worker.clock, "commit")
    what += f", and has restored checkpoint {name!r} of clock {worker.clock}, so it repeats {cost} {unit}"
    what += "s" * (cost != 1)
    if not worker.clock:
        # This start has skipped what only a new run does, such as start_from.
        raise LocalStateLost(f"run {job.name!r} {what}: start it again to train from the beginning")
    if restored is not None and restored.label != label_of(job.stage) and not _has_same_tables(parts):
        raise LocalStateLost(
            f"run {job.name!r} {what}. That is from before stage {job.stage!r} changed its tables: start the "
            "checkpoint's stage again, or this one to skip the steps between them"
        )
    return what


def _has_same_tables(parts: Parts) -> bool:
    """Whether the restored tables are those of the script, apart from the options of their rules."""
    cluster = parts.member.cluster
    for table in (weight.table for weight in parts.optimizer.table_weights):
        rule, initializer, layout = cluster._catalog.get(table.name)
        if layout and isinstance(table, Table):
            try:
                cluster.create_table(table.name, layout[0], Retunable(rule), initializer, *layout[1:])  # type: ignore[arg-type]
            except Conflict:
                return False
    return {*description.stored(cluster, parts.member.name).get("tables", ())} <= tables_of(parts)


def _go_back(parts: Parts) -> str:
    """Returns the name of the restored checkpoint, or an empty one if the run must begin again."""
    job = parts.member
    is_automatic = parts.given.if_lost is None
    if is_automatic:
        _require_harmless(job)
    tables = ownership.own_tables(job.cluster, job.name, tables_of(parts))
    if parts.team.size < job.size:
        _require_stopped_workers(job)
    try:
        return _request(job, tables, is_automatic)
    except InvalidArgument:
        # The cluster keeps one discarded run of a name, and an earlier one may be worth more.
        if not (is_automatic and job.is_beginning(tables)) or fresh.has_discarded_run(job):
            raise
    fresh.set_aside(job, tables, max(one["epoch"] for one in saved.workers_of(job.cluster, job.name)))
    return ""


def _require_harmless(job: Membership) -> None:
    cursor = decode(job.join().cursor)
    if cursor is not None and cursor.label != label_of(job.stage):
        raise InvalidArgument(
            f"stage {job.stage!r} would skip the steps that the previous stage must repeat, so start that one again"
        )


def _request(job: Membership, tables: list[str], is_automatic: bool) -> str:
    """The request waits for earlier restores. A repeated one cannot restore twice, because its worker is fenced."""
    deadline = math.inf
    while True:
        try:
            return step_of(job.join()).handle.local_states().restore_job(tables, is_automatic)
        except Unavailable:
            deadline = min(deadline, time.monotonic() + _FAILING_SECONDS_MAX)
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
