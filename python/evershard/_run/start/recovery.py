"""Asks the servers for the recovery points of a run, and follows them until the first one is complete."""

from __future__ import annotations

import math
import time

from evershard._local_state.mirror import Mirror
from evershard._local_state.table import Note
from evershard._run.loop.checkpoint_waits import CheckpointWaits
from evershard._run.loop.observer import Observer
from evershard._run.start.parts import Parts
from evershard._run.stored import description
from evershard._temporary import is_temporary
from evershard.errors import InvalidArgument, Unavailable
from evershard.job import step_of

#: For a point that the run lacks. The servers wait only if its tables are small.
WAIT_SECONDS = 3.0
#: Between two checks while a point is missing, and while the set of the run's tables may grow.
POLL_SECONDS = 2.0
_TABLES_SECONDS = 60.0
#: After this long, a loss no longer makes a run without a point begin again, because that would cost too much.
_BEGINNING_SECONDS_MAX = 3600.0


def tables_of(parts: Parts) -> set[str]:
    """Includes those that the run only reads."""
    described = description.describe(parts.member.name, parts.module)["tables"]
    return {*described, *(weight.table.name for weight in parts.optimizer.table_weights)}


class RecoveryPoints(Observer):
    """By itself, it serves the first rank of a run on resident rows. That needs its points only for a rewind."""

    def __init__(self, parts: Parts):
        self._parts = parts
        self._step = step_of(parts.member.join())
        self._states = self._step.handle.local_states()
        self._has_committed = False
        self._read_only: set[str] = set()
        self._first_tables = self._own_tables()
        self._is_scheduled, _, _ = self._states.keep_recovery_points(self._first_tables, 0)

    def after_commit(self) -> None:
        if self._is_scheduled and (self._has_new_table() or not self._has_committed):
            self._states.keep_recovery_points(self._own_tables(), 0)
            self._has_committed = True

    def _has_new_table(self) -> bool:
        return not self._read_only.isdisjoint(self._parts.member.cluster._catalog.written)

    def _own_tables(self) -> list[str]:
        """Independent workers must agree on them, so the stored description counts too."""
        described = self._parts.member.table.read(Note.DESCRIPTION)
        self._read_only = {*described.get("read_only", ())}
        # A draft joins them with the first commit.
        present = tables_of(self._parts) - self._parts.drafts.numbers.keys()
        return sorted({*present, *described.get("tables", ())} - self._read_only)


class NeededPoints(RecoveryPoints):
    """For the rank that has the `mirror`: the first of those that step together, or each independent worker."""

    def __init__(self, parts: Parts, mirror: Mirror, waits: CheckpointWaits):
        super().__init__(parts)
        member = parts.member
        self._mirror = mirror
        self._waits = waits
        self._began = time.monotonic()
        self._is_new = not self._step.first_clock
        self._has_reported = False
        tables = self._first_tables
        is_scheduled = self._is_scheduled
        self._due = -math.inf if is_scheduled else math.inf
        self._needs_protection = parts.given.mirror is None and not is_temporary(member.cluster_id)
        mirror.has_recovery_points = is_scheduled
        if self._needs_protection and not is_scheduled:
            raise InvalidArgument(
                f"run {member.name!r} would not survive a power failure of its hosts and the servers. It commits every "
                f"step, because it {parts.stepwise}, and it has no recovery points. Set the servers' "
                "checkpoint_target, pass checkpoints=, or accept the risk with mirror=True"
            )
        has_made_all = self._is_new and parts.team.size == member.size and member.tables_before.isdisjoint(tables)
        #: Whether a loss makes the run begin again. See restoring.py.
        self._is_beginning = is_scheduled and has_made_all
        if self._is_beginning:
            member.note_beginning(tables)

    def after_commit(self) -> None:
        has_new_table = self._has_new_table()
        if (has_new_table and self._mirror.has_recovery_points) or time.monotonic() >= self._due:
            self._check(has_new_table or not self._has_committed)
            self._has_committed = True

    def _check(self, may_wait: bool) -> None:
        # With overlap, the commit may still be in flight.
        self._step.drain()
        # In other jobs than those that sum their steps, a checkpoint waits for this worker's next tick.
        seconds = WAIT_SECONDS if may_wait and self._step.is_summed else 0
        tables = self._own_tables()
        with self._waits.waiting():
            _, is_saved, failure = self._states.keep_recovery_points(tables, seconds)
        now = time.monotonic()
        is_settled = is_saved or now > self._began + _BEGINNING_SECONDS_MAX
        if self._is_beginning and is_settled:
            self._parts.member.note_beginning(None)
            self._is_beginning = False
        # Another rank may write to a table first, and a counter of `dense` layers may gain a tensor.
        may_grow = bool(self._read_only) or self._parts.given.dense is not None
        self._due = now + (POLL_SECONDS if not is_settled else _TABLES_SECONDS if may_grow else math.inf)
        if failure and not is_saved:
            self._report(failure)

    def _report(self, failure: str) -> None:
        member = self._parts.member
        # Later, an error would end a run that may have an older point, because of a failure that may pass.
        if self._is_new and not self._has_committed and self._needs_protection and not self._mirror.has_mirrored_a_step:
            raise Unavailable(
                f"run {member.name!r} would not survive the loss of its hosts, because it has no mirror, and its first "
                f"recovery point has failed: {failure}. Fix the servers' checkpoint_target, or accept the risk with "
                "mirror=False"
            )
        if not self._has_reported:
            self._has_reported = True
            self._parts.say(f"lacks a current recovery point, and the servers will try again: {failure}")
