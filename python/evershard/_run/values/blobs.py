"""Stores the parts of large values that stay the same as rows of the job's state table, so a commit only names them.

A large value consists of *blocks*. One that has just changed is part of each state, and one that lasts becomes a
*blob*. The references to blobs are a stored format.
"""

from __future__ import annotations

import dataclasses
import json
import zlib
from collections.abc import Callable, Iterable
from time import monotonic

from evershard._local_state.table import MARKS, Stored
from evershard._local_state.team import Team
from evershard._run.stored.membership import Membership
from evershard._run.values.sealing import Lost
from evershard.job import step_of

#: Several ranks share equal blobs, so they agree which are unused. They do that at every such commit.
_COMMITS_PER_SWEEP = 64
#: Blocks get a chance to move this rarely, and so that moving them takes at most a twentieth of the time.
_CHANCE_SECONDS, _PAUSE_FACTOR = 1.0, 20


@dataclasses.dataclass
class Block:
    stored: Stored | None = None
    #: How many chances it has had.
    age: int = 0
    #: The record of a piece of a container.
    content: object = None


class Blobs:
    """Those of one start of a rank. `token` identifies that start."""

    def __init__(self, member: Membership, team: Team, token: Callable[[], str]):
        self._member = member
        self._team = team
        self._token = token
        #: All that this rank has put or loaded, and has not found unused.
        self.live: set[Stored] = set()
        self._unsent: dict[Stored, bytes] = {}
        self._loaded: dict[Stored, bytes] = {}
        #: The unused ones, each with the clock whose commit must precede their removal.
        self._doomed: dict[Stored, int] = {}
        self._listing: bytes | None = b""
        #: Those that the last tick names, and the sets that make them up.
        self._used: frozenset[Stored] = frozenset()
        self.users: list[frozenset[Stored]] = []
        self._commits = self._sweeps = 0
        self._next_chance = 0.0

    @property
    def has_chance(self) -> bool:
        return monotonic() >= self._next_chance

    @property
    def listing(self) -> bytes:
        """What a later start must remove, once it does not use it."""
        if self._listing is None:
            self._listing = zlib.compress(json.dumps([*self.live, *self._doomed]).encode(), 1)
        return self._listing

    def put(self, data: bytes) -> Stored:
        """After a sweep, equal bytes get other rows, so no rank can remove what another has just written."""
        stored = Stored.of(self._token(), self._sweeps, data)
        if stored not in self.live:
            self._unsent[stored] = data
            self.adopt([stored])
        return stored

    def place(self, block: Block, data: Callable[[], bytes], is_chance: bool, at_once: bool) -> Stored | None:
        """None while the block is part of the state. Later ranks wait, and so find the first one's blob."""
        if block.stored not in self.live:
            is_due = at_once or (is_chance and block.age > bool(self._team.rank))
            block.stored = self.put(data()) if is_due else None
            block.age += is_chance
        return block.stored

    def send(self, is_chance: bool = False) -> bool:
        """Precedes a tick that names what was put. Returns whether there was anything."""
        began, unsent = monotonic(), self._unsent
        if unsent:
            self._member.table.put_all(MARKS, unsent, skips_present=self._team.rank > 0)
            self._unsent = {}
        if is_chance:
            self._next_chance = monotonic() + max(_CHANCE_SECONDS, _PAUSE_FACTOR * (monotonic() - began))
        return bool(unsent)

    def get(self, stored: Stored) -> bytes:
        if stored not in self._loaded:
            if (data := self._member.table.get(MARKS, stored)) is None:
                raise Lost("the cluster no longer has it")
            self._loaded[stored] = data
        return self._loaded[stored]

    def adopt(self, blobs: Iterable[Stored]) -> None:
        self.live.update(blobs)
        self._listing = None

    def adopt_listing(self, listing: str | bytes) -> None:
        """Release 0.10.0 has stored text."""
        text = listing if isinstance(listing, str) else zlib.decompress(listing) if listing else "[]"
        self.adopt(Stored(*one) for one in json.loads(text))

    def release(self, is_owner: bool) -> None:
        """Follows the arrival of a restart."""
        self.adopt(self._loaded if is_owner else ())
        self._loaded = {}

    def note_used(self, users: list[frozenset[Stored]]) -> None:
        if users != self.users:
            self.users, self._used = users, frozenset().union(*users)

    def after_commit(self) -> None:
        """All ranks must call this."""
        used = self._used
        self._commits += 1
        step = step_of(self._member.join())
        is_due = not self._commits % _COMMITS_PER_SWEEP if self._team.size > 1 else len(used) != len(self.live)
        if is_due:
            self._sweeps += 1
            unused = self.live.difference(used)
            self.live -= unused
            if self._team.size > 1 and (unused := self._gathered(unused)):
                unused -= self._gathered(unused & self.live)
            clock = 0 if step.resident is None else step.resident.clock
            self._doomed.update(dict.fromkeys(() if self._team.rank else unused, clock))
            self._listing = None
        committed = 0 if step.resident is None else step.resident.committed_clock
        if self._doomed and next(iter(self._doomed.values())) <= committed:
            if step.resident is None:
                step.drain()
            self._member.table.remove(MARKS, *(one for one, clock in self._doomed.items() if clock <= committed))
            self._doomed = {one: clock for one, clock in self._doomed.items() if clock > committed}
            self._listing = None

    def _gathered(self, own: set[Stored]) -> set[Stored]:
        return {Stored(*one) for text in self._team.gather(json.dumps(list(own)).encode()) for one in json.loads(text)}
