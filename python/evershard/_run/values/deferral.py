"""Lets a run with resident rows compare its costly values only at the ticks that commit.

Any other tick is *light*. It assumes that such a value is as it was, apart from new items at the end of a list. One
that the loop keeps changing in other ways counts as lost. See late.py for a commit that must take such a tick.
"""

from __future__ import annotations

from collections.abc import Collection

from evershard._local_state.team import Team
from evershard._run.values.slots import Slot
from evershard._step.holder import Holder
from evershard._step.resident import Resident

#: About the nanoseconds that each tick may spend on all values that stay the same, and on one that does not.
_QUIET_COST_MAX, _HOT_COST_MAX = 500_000, 4_000_000
#: A value that fits into a tick is compared in so many first ticks of a start, which show whether the loop changes it.
_TRIAL_TICKS = 8
#: While no rank defers a value, the ranks ask each other only at this interval, and at powers of two.
_TICKS_PER_QUESTION = 64


class Deferral:
    """That of one start. Its ranks make the same ticks light."""

    def __init__(self, team: Team):
        self._team = team
        self._ticks = 0
        self.has_deferred = self._is_resident = False
        #: Whether ticks may be light, and whether they must compare all that the loop changes.
        self.is_on = self.is_eager = False
        #: False if the latest tick is known not to begin a commit.
        self.may_commit = True
        #: Whether the script has not run since the last tick.
        self.is_in_tick = False

    def is_light(self, resident: Resident | None, must_commit: bool) -> bool:
        """Precedes each tick, on all ranks."""
        self._ticks += 1
        self._is_resident = resident is not None
        is_asked = self.is_on or not self._ticks % _TICKS_PER_QUESTION or not self._ticks & (self._ticks - 1)
        self.may_commit = True
        if resident is None or (self._team.size > 1 and not is_asked):
            return False
        commits = must_commit or (isinstance(resident, Holder) and resident.will_commit)
        answers = self._team.gather_fixed(bytes([commits, self.has_deferred, self.is_eager]))
        self.may_commit, self.is_on, self.is_eager = map(any, zip(*answers))
        return self.is_on and not self.may_commit

    def plan(self, watched: Collection[Slot]) -> None:
        """Chooses the deferred values. A hot tensor is copied, which costs about as much as the script's own write."""
        quiet = []
        for slot in watched:
            stamp = slot.stamp
            is_quiet = not slot.is_hot or (slot.has_grown and self._is_resident and not slot.is_presumed)
            is_costly = stamp.item_cost > max(_HOT_COST_MAX, stamp.byte_cost)
            slot.is_deferred = not is_quiet and is_costly and not self.is_eager
            slot.is_assumed = False
            quiet += [slot] * is_quiet
        cost = sum(slot.cost for slot in quiet)
        for slot in sorted(quiet, key=_priority) if cost > _QUIET_COST_MAX else ():
            is_on_trial = self._ticks <= _TRIAL_TICKS and slot.cost <= _QUIET_COST_MAX
            slot.is_deferred = slot.is_assumed = cost > _QUIET_COST_MAX and not is_on_trial
            cost -= slot.cost
        self.has_deferred = any(slot.is_deferred for slot in watched)


def _priority(slot: Slot) -> tuple[bool, int]:
    """Among values that each fit into a tick, arrays come last: a container is more often data that never changes."""
    return slot.cost <= _QUIET_COST_MAX, -8 * slot.stamp.item_cost - slot.stamp.byte_cost
