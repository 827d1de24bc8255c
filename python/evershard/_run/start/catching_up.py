"""Moves a run whose local state is older than its tables to the position of those, so no batch is trained twice.

That follows ``if_lost="continue"``. The job's cursor decides, because after one such start the older state counts as
that of the job's clock.
"""

from __future__ import annotations

import json
import warnings

from evershard._local_state.table import Note
from evershard._run.loop.progress import Gap, Progress
from evershard._run.start.parts import Parts
from evershard._run.stored.cursor import Cursor, cursor_of, decode
from evershard._run.stored.position import BEFORE, INSIDE, Position
from evershard.errors import StateWarning


def catch_up(parts: Parts, progress: Progress) -> None:
    """Follows the load of the state, on all ranks."""
    at, name = progress.at, parts.member.name
    if (cursor := _later_cursor(parts, at)) is None:
        return
    # The script has asked for an older state, which cannot be exact.
    parts.differences.accept(("data", "ids", "order", "values"))
    # Whole stages may be missing too.
    stages = [*parts.member.table.read(Note.DESCRIPTION).get("stages", ()), *json.loads(at.stages)]
    at.stages = json.dumps(list(dict.fromkeys(stages)))
    loaded = cursor_of(at, {})
    is_same_stage = cursor.label == loaded.label
    if is_same_stage and progress.is_driven:
        _warn(
            f"run {name!r} goes back from step {cursor.step} to step {at.steps} with its trainer, so its tables get "
            f"the batches from {loaded.describe()} until before {cursor.describe()} twice",
            name,
        )
        return
    parts.say(
        f"has the tables of step {cursor.step}, but the layers, optimizer state, schedulers, random generators and "
        f"run.state of step {at.steps}"
    )
    at.steps = cursor.step
    at.steps_awaiting_callbacks = 0
    at.leased_epochs = cursor.leased_epochs
    if not is_same_stage:
        return
    # The position before an epoch is also that before its first loop.
    has_ended_loop = cursor.moment != INSIDE or cursor.place != (*at.place[:2], max(at.place[2], 0))
    if cursor.stateful and has_ended_loop:
        _warn(
            f"run {name!r} has lost the state of a loader. Unless that begins again in each loop, the tables get its "
            f"batches from {loaded._replace(batch=0).describe()} until before {cursor.describe()} twice",
            name,
        )
    progress.skip_to(_move_in_loop(at, cursor, parts.member.size))


def _later_cursor(parts: Parts, at: Position) -> Cursor | None:
    """Rank 0 decides, because a rank that a resize has added has no cursor, or an old one."""
    worker, team = parts.member.join(), parts.team
    if parts.member.is_alone or not worker.clock:
        return None
    own = decode(worker.cursor)
    is_later = not team.rank and own is not None and own.step > at.steps
    if (first := decode(team.first(worker.cursor if is_later else None) or b"")) is None:
        return None
    return own if own is not None and own.step == first.step else first._replace(first=None, last=None)


def _move_in_loop(at: Position, cursor: Cursor, ranks: int) -> Gap:
    """Sets the count of batches, and keeps the loop's start if that is still valid."""
    start, batches, unread = at.start, cursor.batch or 0, 0
    is_usable = cursor.moment == INSIDE or (cursor.moment != BEFORE and at.loader is None)
    if start is None or at.place != cursor.place or start["ranks"] != cursor.ranks or not is_usable:
        at.start = at.loader = None
        if cursor.ranks and cursor.ranks != ranks:
            batches, cursor = batches * cursor.ranks // ranks, cursor._replace(first=None, last=None)
    elif at.loader is not None and cursor.ranks == ranks:
        unread = batches - at.batches
    else:
        start.update(cursor.checksums())
    at.batches, at.ahead = batches, []
    return Gap(cursor, unread)


def _warn(message: str, name: str) -> None:
    warnings.warn(f"{message}. To avoid that, use `evershardctl run rewind {name}`", StateWarning, stacklevel=1)
