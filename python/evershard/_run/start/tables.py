"""Makes the tables and the job of a run start or resume together."""

from __future__ import annotations

import contextlib
import functools
import os
import sys
from collections.abc import Iterator

import torch
from torch import nn

from evershard._local_state.table import Note
from evershard._run.ranks import launch
from evershard._run.start.arguments import Arguments
from evershard._run.start.conversions import conversions_of
from evershard._run.start.drafts import Drafts
from evershard._run.start.fresh import discard, undo
from evershard._run.start.warm_start import WarmStart
from evershard._run.stored import description, saved
from evershard._run.stored.membership import Membership
from evershard._torch.layers import Rows
from evershard._torch.model import CONVERT_AGAIN, Caller, convert_for, with_known_rows
from evershard._torch.ranks import on_first_rank
from evershard.errors import Conflict, EvershardError, Unavailable
from evershard.initialize_once import initialize_once
from evershard.job import step_of


def meet_ranks(job: Membership, stage: str | None, fresh: bool, device: torch.device) -> bool:
    """Initializes the process group and returns True, unless the other ranks have finished and do not come back."""
    # torchrun starts all ranks or none.
    has_ended = "TORCHELASTIC_RUN_ID" not in os.environ and job.has_trained and (not fresh or job.is_own_restart())
    has_ended &= any(one["state"] == "done" for one in job.found[: job.size] if one["rank"] != job.rank)
    has_ended = has_ended and description.stored(job.cluster, job.name).get("stage") == stage
    # Otherwise this may be a new launch with more epochs, whose other ranks are slow to start.
    may_be_alone = has_ended and (job.is_own_restart() if job.launch_id else not job.had_finished)
    if has_ended:
        limit = f"for {launch.ALONE_SECONDS:g} s" if may_be_alone else "as a new launch; see launch_id="
        text = f"run {job.name!r} had finished, and rank {job.rank} waits for the other ranks {limit}"
        print(text, file=sys.stderr, flush=True)
    job.note_meeting(is_alone=not launch.join_ranks(device, may_be_alone, job.lease))
    return not job.is_alone


def open_tables(
    job: Membership, model: nn.Module, given: Arguments, fresh: bool, drafts: Drafts, warm: WarmStart | None
) -> None:
    """Converts the model. With `fresh`, it discards the run once `convert` has accepted the model."""
    if not fresh and job.has_trained and not _tables_of(job):
        raise Conflict(
            f"job {job.name!r} has trained, but its tables do not exist: restore a checkpoint, use another name, or "
            "start again with fresh=True"
        )
    before_replacing = functools.partial(discard, job, model)
    prepare = drafts.prepare if warm is None else warm.seed
    known = description.stored(job.cluster, job.name).get("embeddings", {}) if job.has_trained and not fresh else {}
    caller = Caller(
        before_replacing, given.stage is not None, lambda *both: with_known_rows(prepare(*both), known), knows_rows=True
    )
    if_exists = "replace" if fresh else "resume"
    try:
        for conversion in conversions_of(model, given.rule, given.convert):
            convert_for(caller, model, job.cluster, name=job.name, if_exists=if_exists, **conversion.options)
            if any(isinstance(embedding, Rows) for embedding in conversion.embeddings):
                # The earlier run is set aside once.
                caller = caller._replace(before_replacing=lambda *_: None)
    except Conflict as error:
        changes = "them" if given.is_distributed else "the rule's options (and table.set_rules() admission or eviction)"
        remedy = (
            f"Give Run the table's settings, another name or fresh=True. A new stage= can change {changes}, but "
            "starts the data and the schedulers again: to change only a rate, set it inside the loop"
        )
        raise Conflict(str(error).replace(CONVERT_AGAIN, remedy)) from None
    if fresh and job.has_trained:
        raise Conflict(
            f"fresh=True has left run {job.name!r} unchanged, because the model has no embedding to convert, and so "
            "no table to start again: use another name, or `evershardctl run remove`"
        )
    if fresh:
        job.found.clear()


def start_warm(job: Membership, warm: WarmStart, is_distributed: bool, device: torch.device) -> None:
    warm.load_layers()
    if is_distributed:
        if job.joins_to_write:
            job.join()
        with job.writing():
            on_first_rank(warm.write_rows, device)
    elif not job.has_trained:
        # Another worker may already be in its first step.
        done = functools.partial(job.table.write, Note.WARM, {"is_done": True})
        initialize_once(job.table.create(), lambda: bool(job.table.read(Note.WARM)), [warm.write_rows, done])


@contextlib.contextmanager
def leaving_nothing(job: Membership, is_distributed: bool, drafts: Drafts) -> Iterator[None]:
    """If a new run is refused, this removes the job and the tables that it has made, and undoes its discard."""
    try:
        yield
    except BaseException as error:
        drafts.discard()
        if job.worker is not None and job.has_trained and job.had_finished and isinstance(error, Exception):
            # The run stays finished.
            with contextlib.suppress(EvershardError):
                job.worker.leave()
        if job.worker is not None and not step_of(job.worker).has_left:
            step_of(job.worker).abandon()
        if job.is_rank_unused and isinstance(error, Exception) and not isinstance(error, Unavailable):
            with contextlib.suppress(EvershardError):
                if is_distributed and not job.rank and _is_still_unused(job):
                    job.cluster.remove_job(job.name)
                if not saved.workers_of(job.cluster, job.name):
                    made = _tables_of(job) & job.cluster._catalog.definitions.keys()
                    for table in (made | {job.table.name} & {*job.cluster.tables()}) - job.tables_before:
                        job.cluster.drop_table(table)
                    undo(job)
        raise


def _is_still_unused(job: Membership) -> bool:
    """This process may have been frozen while it opened the run, and another may have taken its place."""
    workers = saved.workers_of(job.cluster, job.name)
    if not workers or any(one["clock"] for one in workers):
        return False
    # A join that is refused for its schedule has made the job already.
    return job.has_set_aside if job.worker is None else workers[0]["epoch"] == job.worker.epoch


def _tables_of(job: Membership) -> set[str]:
    return {table for table in job.cluster.tables() if table == job.name or table.startswith(f"{job.name}.")}
