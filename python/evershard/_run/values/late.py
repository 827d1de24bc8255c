"""Serves a commit that cannot wait for the next tick, and so takes a light one (deferral.py).

Another thread commits it only if its assumptions hold. The training thread compares the deferred values now, and
stores those that differ in a blob, which a row of the state table names. That is a stored format. If the script may
have changed one since the tick, a restart from that commit stops, and later ticks defer nothing that the loop changes.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from evershard._local_state.snapshot import pack, unpack
from evershard._local_state.table import Stored
from evershard._run.loop.loop import Loop
from evershard._run.stored.differences import Differences
from evershard._run.stored.membership import Membership
from evershard._run.values import records
from evershard._run.values.blobs import Blobs
from evershard._run.values.deferral import Deferral
from evershard._run.values.encoding import Context
from evershard._run.values.records import Entry, Flag, Records
from evershard._run.values.slots import Look, Phase, Slot
from evershard._run.values.stamps import Stamper
from evershard._run.values.watching import Watcher
from evershard._torch.compat import liveness, variables

#: So many stay in the row. Only those whose commit has failed can follow the one that counts.
_NAMED_MAX = 8
_REMEDY = "put the call or the break first in the loop's body. From now on, each step compares such values"
Values = Sequence[tuple[Slot, object]]


class Moment(NamedTuple):
    """Where the script was at a tick."""

    name: str
    loop: Loop
    batch: int
    #: Empty under a trainer, which runs the script's callbacks without returning to it.
    sites: Sequence[tuple[int, int]]


def with_late(entries: list[Entry], name: str, rank: int, member: Membership, blobs: Blobs) -> list[Entry]:
    """Completes the stored entries of the light tick `name`."""
    blob = member.table.read_late(rank).get(name)
    return entries if blob is None else records.with_later(records.parse(*unpack(blobs.get(Stored(*blob)))), entries)


@dataclasses.dataclass(eq=False)
class Late:
    """Stores the late values of one start."""

    context: Context
    watcher: Watcher
    records: Records
    deferral: Deferral
    member: Membership
    differences: Differences
    named: dict[str, Stored] = dataclasses.field(default_factory=dict)

    def store(self, moment: Moment, found: Mapping[Slot, Entry], stale: Values, is_joint: bool) -> None:
        """`found` has the tick's entries. Unless the call `is_joint`, the other ranks store nothing."""
        look = Look(self.context, Phase.BODY)
        look.is_commit = True
        with variables.without_overrides():
            for slot, value in stale:
                slot.is_assumed = False
                slot.check(value, look)
        others = {slot: entry for slot, entry in found.items() if slot not in look.watched}
        is_in_tick = self.deferral.is_in_tick
        is_idle = (is_joint or self.member.size == 1) and (is_in_tick or self._is_idle_since(moment))
        entries = []
        for slot, entry in self.records.entries(look, moment.loop.data, others=others).items():
            if slot in others:
                entry = entry._replace(record=records.LATER)
            elif not is_idle or (slot.owner.holder.is_in_data and not is_in_tick):
                entry = entry._replace(flags=entry.flags | Flag.DOUBTFUL.value)
                self.deferral.is_eager = True
                self.differences.foresee(f"cannot keep {slot.title} at this step ({records.UNSEEN})", _REMEDY)
            entries.append(entry)
        blobs = self.context.blobs
        blob = blobs.put(pack(records.serialize(entries)))
        blobs.note_used([*blobs.users, frozenset([blob]), *(entry.record.blobs for entry in entries)])
        blobs.send()
        self.named = dict([*self.named.items(), (moment.name, blob)][-_NAMED_MAX:])
        self.member.table.write_late(self.member.rank, self.named)

    def _is_idle_since(self, moment: Moment) -> bool:
        """Whether the script is still at that tick, or has only tested variables at the top of the next batch."""
        calls = self.context.known.script.calls(self.watcher.thread)
        now, then = [call.site for call in calls], list(moment.sites)
        if now == then or not (now and then) or (now[0][0], now[1:]) != (then[0][0], then[1:]):
            return bool(then) and now == then and moment.loop.last_index == moment.batch
        is_next = moment.loop.last_index == moment.batch + 1
        return is_next and liveness.is_idle_between(calls[0].code, then[0][1], now[0][1])


class Unseen:
    """The deferred values of one light tick. It keeps them alive until the next tick or its commit."""

    def __init__(self, late: Late, moment: Moment, found: Mapping[Slot, Entry], values: Values):
        self._late, self._moment, self._found = late, moment, found
        #: Later looks renew the stamps. A value without one is not assumed.
        self._values = [(slot, value, slot.length, slot.stamp if slot.is_assumed else None) for slot, value in values]
        self._are_unchanged: bool | None = None

    def are_unchanged(self) -> bool:
        if self._are_unchanged is None:
            self._are_unchanged = all(stamp for *_, stamp in self._values) and not self._stale()
        return self._are_unchanged

    def complete(self, is_joint: bool) -> None:
        if not self._are_unchanged and (stale := self._stale()):
            self._are_unchanged = False
            self._late.store(self._moment, self._found, stale, is_joint)
        self._are_unchanged, self._values, self._found = True, [], {}

    def _stale(self) -> Values:
        stamper = Stamper(self._late.context.known)
        with variables.without_overrides():
            return [
                (slot, value)
                for slot, value, length, stamp in self._values
                if stamp is None or stamper.stamp(value[:length] if type(value) is list else value) != stamp
            ]
