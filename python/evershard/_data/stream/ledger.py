"""Compares a source's listing with a copy of the job's partitions. Only what has changed in either is visited."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

from evershard._data.stream.source import Stored


class Reply(NamedTuple):
    """See `SyncStreamReply` and `StreamChanges` in stream.proto."""

    removals: int
    held: list[Any]
    keeps_fingerprints: bool
    others: list[Any]
    forgotten: list[Any]
    token: int
    continues: bool
    has_more: bool
    closed: list[int]
    dropped: list[int]


class Ledger:
    """What one worker knows of the source and of the job."""

    def __init__(self) -> None:
        #: The source's first offsets and ends, and the partitions for which it could give none. Never modified.
        self.listing: Mapping[str, tuple[int, int]] = {}
        self.unavailable: Collection[str] = ()
        #: The job's partitions.
        self.open: dict[str, Stored] = {}
        self.forgotten: dict[int, Stored] = {}
        self.token = self.removals = 0
        self.is_complete = self.keeps_fingerprints = False
        self._names: dict[int, str] = {}
        self._held: dict[int, Stored] = {}
        #: The names on which the source and the job may differ, in the source's order.
        self._unsettled: dict[str, None] = {}
        #: `_held` as of the last `take_updates`, and what has changed since in the job and in the source.
        self._taken: dict[int, Stored] = {}
        self._replied: set[int] = set()
        self._modified: set[str] = set()

    def note_listing(
        self, listing: Mapping[str, tuple[int, int]], unavailable: Collection[str], changed: Collection[str] | None
    ) -> None:
        """With `changed`, the reader must not modify `listing` later."""
        if changed is None:
            listing = {name: (first, end) for name, (first, end) in listing.items()}
            changed = [name for name, ends in listing.items() if self.listing.get(name) != ends]
            changed += self.listing.keys() - listing.keys()
        self.listing, self.unavailable = listing, set(unavailable)
        self._unsettled.update(dict.fromkeys(changed))
        self._modified.update(changed)

    def note_reply(self, reply: Reply) -> None:
        if not reply.continues:
            self.forgotten = {}
        for number in reply.closed if reply.continues else list(self._names):
            name = self._names.pop(number)
            del self.open[name]
            self._held.pop(number, None)
            self._replied.add(number)
            self._unsettled[name] = None
        for partitions in (reply.others, reply.held):
            for stored in map(Stored._make, partitions):
                self.open[stored.name], self._names[stored.number] = stored, stored.name
                if partitions is reply.held:
                    self._held[stored.number] = stored
                else:
                    self._held.pop(stored.number, None)
                self._replied.add(stored.number)
                self._unsettled[stored.name] = None
        for number in reply.dropped:
            del self.forgotten[number]
        self.forgotten.update((stored.number, stored) for stored in map(Stored._make, reply.forgotten))
        self.token, self.removals = reply.token, reply.removals
        self.is_complete, self.keeps_fingerprints = not reply.has_more, reply.keeps_fingerprints

    def unlisted(self) -> set[int]:
        """The numbers of the job's partitions that the source does not list."""
        return {self.open[name].number for name in self._unsettled if name not in self.listing and name in self.open}

    def unknown(self) -> list[str]:
        """The listed names that the job lacks."""
        return [name for name in self._unsettled if name not in self.open and name in self.listing]

    def news(self) -> list[str]:
        """The job's partitions that need a report. One without a fingerprint may await it, as after a seek."""
        known = (name for name in self._unsettled if name in self.open and name in self.listing)
        return [name for name in known if not self._agrees(name) or self.open[name].fingerprint is None]

    def take_updates(self) -> dict[int, Stored | None]:
        """Ends a sync. Returns the held partitions that have changed on either side, and None for those that left."""
        numbers = {number for number in self._replied if self._held.get(number) != self._taken.get(number)}
        numbers |= self._held.keys() & {self.open[name].number for name in self._modified if name in self.open}
        updates = {number: self._held.get(number) for number in sorted(numbers)}
        for number, stored in updates.items():
            if stored is None:
                del self._taken[number]
            else:
                self._taken[number] = stored
        # The job may have changed these after their reports.
        replied = set(map(self._names.get, self._replied))
        self._unsettled = {name: None for name in self._unsettled if name in replied or not self._agrees(name)}
        self._replied, self._modified = set(), set()
        return updates

    def _agrees(self, name: str) -> bool:
        listed, stored = self.listing.get(name), self.open.get(name)
        if listed is None or stored is None:
            return listed is None and stored is None
        return listed[0] <= stored.committed and listed[1] == stored.end and name not in self.unavailable
