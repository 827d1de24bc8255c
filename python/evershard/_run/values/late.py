"""Serves a commit that cannot wait for the next tick, and so takes a light one (deferral.py).

Another thread commits it only if its assumptions hold. The training thread compares the deferred values now, and
stores those that differ in a blob, which a row of the state table names. That is a stored format. If the script may
have changed one since the tick, a restart from that commit stops, and later ticks defer nothing that the loop changes.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence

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
from evershard._torch.compat import liveness

#: So many stay in the row. Only those whose commit has failed can follow the one that counts.
_NAMED_MAX = 8
_REMEDY = "put the call or the break first in the loop's body. From now on, each step compares such values"
Values = Sequence[tuple[Slot, object]]


def with_late(entries: list[Entry], name: str, rank: int, member: Membership, blobs: Blobs) -> list[Entry]:
    """Completes the stored entries of the light tick `name`."""
    blob = member.table.read_late(rank).get(name)
    return entries if blob is None else records.with_later(records.parse(*unpack(blobs.get(Stored(*blob)))), entries)


@dataclasses.dataclass(eq=False)
class Late:
    """What the light ticks of one start share."""

    context: Context
    watcher: Watcher
    records: Records
    deferral: Deferral
    member: Membership
    differences: Differences
    #: By the names of the latest ticks that a commit has completed.
    named: dict[str, Stored] = dataclasses.field(default_factory=dict)


class Unseen:
    """The deferred `values` of the light tick `name`, which has `found` as its entries.

    It keeps them alive until the next tick or its commit.
    """

    def __init__(self, late: Late, name: str, loop: Loop, found: Mapping[Slot, Entry], values: Values):
        self._late = late
        self._name = name
        self._loop = loop
        self._found = found
        self._batch = loop.last_index
        #: Empty under a trainer, which runs the script's callbacks without returning to it.
        self._sites = [] if loop.progress.is_driven else list(late.watcher.sites)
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
            self._store(stale, is_joint)
        self._are_unchanged, self._values, self._found = True, [], {}

    def _stale(self) -> Values:
        stamper = Stamper(self._late.context.known)
        return [
            (slot, value)
            for slot, value, length, stamp in self._values
            if stamp is None or stamper.stamp(value[:length] if type(value) is list else value) != stamp
        ]

    def _store(self, stale: Values, is_joint: bool) -> None:
        """Unless the call `is_joint`, the other ranks store nothing."""
        late = self._late
        look = Look(late.context, Phase.BODY)
        look.is_commit = True
        for slot, value in stale:
            slot.is_assumed = False
            slot.check(value, look)
        others = {slot: entry for slot, entry in self._found.items() if slot not in look.watched}
        is_in_tick = late.deferral.is_in_tick
        is_idle = (is_joint or late.member.size == 1) and (is_in_tick or self._is_idle())
        entries = []
        for slot, entry in late.records.entries(look, self._loop.data, others=others).items():
            if slot in others:
                entry = entry._replace(record=records.LATER)
            elif not is_idle or (slot.owner.holder.is_in_data and not is_in_tick):
                entry = entry._replace(flags=entry.flags | Flag.DOUBTFUL.value)
                late.deferral.is_eager = True
                late.differences.foresee(f"cannot keep {slot.title} at this step ({records.UNSEEN})", _REMEDY)
            entries.append(entry)
        blobs = late.context.blobs
        blob = blobs.put(pack(records.serialize(entries)))
        blobs.note_used([*blobs.users, frozenset([blob]), *(entry.record.blobs for entry in entries)])
        blobs.send()
        late.named = dict([*late.named.items(), (self._name, blob)][-_NAMED_MAX:])
        late.member.table.write_late(late.member.rank, late.named)

    def _is_idle(self) -> bool:
        """Whether the script is still at the tick, or has only tested variables at the top of the next batch."""
        calls = self._late.context.known.script.calls(self._late.watcher.thread)
        now, then = [call.site for call in calls], self._sites
        if now == then or not (now and then) or (now[0][0], now[1:]) != (then[0][0], then[1:]):
            return bool(then) and now == then and self._loop.last_index == self._batch
        is_next = self._loop.last_index == self._batch + 1
        return is_next and liveness.is_idle_between(calls[0].code, then[0][1], now[0][1])
