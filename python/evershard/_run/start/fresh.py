"""``fresh=True``: decides whether this start discards the run, and sets that aside, from where it can come back."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Collection

import torch
from torch import nn

from evershard import _seat
from evershard._local_state.store import Record
from evershard._local_state.table import Note
from evershard._run.ranks import launch
from evershard._run.stored import description, saved
from evershard._run.stored.cursor import decode
from evershard._run.stored.membership import Membership
from evershard._torch.ranks import on_first_rank
from evershard.errors import AccessDenied, Conflict

_POLL_SECONDS = 0.05
#: How long after the end of a lease the servers may take to record it.
_EXPIRY_SECONDS = 2.0
_NAME_EACH = "Give each of the script's runs its own name"


def starts_afresh(member: Membership, has_own_launch_id: bool, device: torch.device) -> bool:
    """False for a restart. All ranks call this, and none joins before all have answered."""
    is_restart = launch.on_any_rank(member.is_own_restart(), device)
    if has_own_launch_id:
        member.is_repetition &= is_restart
        return not is_restart
    is_repetition = member.earlier is not None and member.earlier.stage == member.stage
    if is_restart and member.earlier is None and member.is_repetition:
        why = "this restart begins with the script's first run of that name, and the stored one is a later one"
        raise _unchanged(member, f"{why}. {_NAME_EACH}, or continue this one without fresh=True")
    if is_restart and not is_repetition:
        return False
    if is_restart and member.has_trained and not member.had_finished:
        why = "this process has left it unfinished, and may mean to continue it"
        raise _unchanged(member, f"{why}. {_NAME_EACH}, or pass launch_id= to continue it")
    seat = _seat.current()
    if seat is not None and seat.is_reused and member.has_trained and not is_restart:
        # A spare that arrives after its job has finished looks like a new job.
        raise _unchanged(
            member,
            f"a launch with --rdzv-id {seat.name} has finished before, and this host may be one of its spares. To "
            "discard the run, pass another --rdzv-id, or --rdzv-conf launch=ID with a new ID for each submission",
        )
    if seat is not None and (seat.is_changed or member.is_requeued) and member.has_trained and not is_restart:
        raise _unchanged(
            member,
            f"the launch with --rdzv-id {seat.name} was interrupted, and its script or arguments may have changed. To "
            "continue the run, remove fresh=True. To discard it, pass another --rdzv-id or --rdzv-conf launch=ID in a "
            "new submission",
        )
    member.is_repetition = is_repetition and member.has_trained
    return True


def discard(member: Membership, model: nn.Module, weights: dict[str, torch.Tensor], device: torch.device) -> None:
    """Precedes the creation of the tables for these `weights`. All ranks must call this."""

    def on_first() -> None:
        if number := member.cluster._connection().job_number(member.name):
            _require_no_silent_restart(member)
            is_own = own is not None and own.job == number and _is_stored(member)
            stopped_epoch = _await_end(member, own.epoch if own is not None and is_own else 0)
            set_aside(member, {*weights, *_former_tables(member, model, weights)}, stopped_epoch)
            member.has_set_aside = member.has_trained
        if member.has_set_aside:
            cursor = decode(member.found[0]["cursor"])
            _say(
                member,
                f"has set aside its earlier run{'' if cursor is None else f' at step {cursor.step}'}: `evershardctl "
                "run bring-back` undoes that, and `run remove --discarded` frees its space",
            )
        member.tables_before -= {*weights, member.table.name}

    own = member.earlier if member.earlier is not None and member.earlier.stop() else None
    on_first_rank(on_first, device)
    member.found.clear()


def undo(member: Membership) -> None:
    """Follows the removal of a new run that was refused. Other ranks might still be making theirs."""
    if member.has_set_aside and member.size == 1:
        member.cluster.bring_back(member.name)
        _say(member, "has brought back its earlier run, because the new one was refused")


def set_aside(member: Membership, tables: Collection[str], stopped_epoch: int) -> None:
    """With the job, its local state and the drafts of a killed stage. The workers up to `stopped_epoch` may be live."""
    cluster = member.cluster
    connection = cluster._connection()
    drafts = {*member.table.read(Note.NEXT).get("drafts", ())} & {*cluster.tables()}
    names = sorted({*tables, *drafts, member.table.name})
    try:
        connection.discard_run(member.name, connection.job_number(member.name), names, stopped_epoch)
    except AccessDenied as error:
        remedy = "use another name, or a token with the admin role"
        raise AccessDenied(
            f"run {member.name!r} is unchanged, because it cannot be discarded: {remedy} ({error})"
        ) from None
    cluster._deferred.forget_rates(names)
    for name in names:
        cluster._catalog.forget(name)


def has_discarded_run(member: Membership) -> bool:
    return any(name == member.name for name, _, _ in member.cluster._connection().discarded_runs())


def _require_no_silent_restart(member: Membership) -> None:
    """Kubernetes and Ray Train restart a script without saying so. A run that has not finished is the sign of that."""
    is_unfinished = member.has_trained and any(one["state"] != "done" for one in member.found)
    if not is_unfinished or member.launch_id or member.earlier is not None:
        return
    if "ray.train" in sys.modules:
        scheduler = "Ray Train"
        example = "a value that the driver makes once"
    elif "KUBERNETES_SERVICE_HOST" in os.environ and "SLURM_JOB_ID" not in os.environ:
        scheduler = "Kubernetes"
        example = "the uid of the Job, or under JobSet and Kubeflow Trainer the label jobset.sigs.k8s.io/jobset-uid"
    else:
        return
    if not _is_notebook():
        raise _unchanged(
            member,
            f"it has not finished, and {scheduler} may have restarted this script. To continue it, remove fresh=True. "
            f"To discard it once, pass a launch_id= that all restarts share, such as {example}",
        )


def _is_notebook() -> bool:
    shell = sys.modules.get("IPython")
    return shell is not None and shell.get_ipython() is not None


def _is_stored(member: Membership) -> bool:
    """Otherwise a node may have the state in a mirror, which it stores only when the lease has ended."""
    clock, record = member.cluster._connection().local_state(member.name, 0)
    return not (clock and record) or Record.parse(record).find(clock) is not None


def _await_end(member: Membership, own_epoch: int) -> int:
    """A worker that was just killed is live until its lease ends, and may still complete one step.

    That of `own_epoch` has stopped in this process. Returns the highest epoch that is known to have stopped.
    """
    stored = member.cluster.job(member.name, member.size).describe()
    member.found = stored["workers"]
    epochs = [one["epoch"] for one in member.found]
    if own_epoch and epochs[0] == own_epoch and len(epochs) == member.size:
        # The other ranks of this start have stopped theirs.
        return int(max(epochs))
    seconds = stored["lease"] + _EXPIRY_SECONDS
    began = time.monotonic()
    first = max(one["clock"] for one in member.found)
    has_said = False
    while saved.is_live([one for one in member.found if one["epoch"] != own_epoch]):
        waited = time.monotonic() - began
        if waited > seconds or max(one["clock"] for one in member.found) > first + 1:
            raise _unchanged(
                member, "it is training in another process or thread. Stop that first, or use another name"
            )
        if waited > 1 and not has_said:
            _say(
                member,
                f"has live workers, and waits up to {seconds:g} s for their leases to end before it is discarded",
            )
            has_said = True
        time.sleep(_POLL_SECONDS)
        member.found = saved.workers_of(member.cluster, member.name)
    return own_epoch


def _former_tables(member: Membership, model: nn.Module, weights: Collection[str]) -> set[str]:
    """Those with the run's prefix that only its earlier model had, unless another run uses them."""
    described = description.stored(member.cluster, member.name).get("tables", ())
    former = {one for one in described if one.startswith(f"{member.name}.")}
    former -= {*weights, *description.describe(member.name, model)["tables"]}
    for other in member.cluster.jobs() if former else ():
        if other["name"] != member.name:
            former -= {*description.stored(member.cluster, other["name"]).get("tables", ())}
    return former


def _unchanged(member: Membership, why: str) -> Conflict:
    return Conflict(f"fresh=True has left run {member.name!r} unchanged, because {why}")


def _say(member: Membership, text: str) -> None:
    print(f"run {member.name!r} {text}", file=sys.stderr, flush=True)
