"""Stores large values that rarely change once, as rows of the job's state table, so that a commit only names them.

A growing list, such as that of all losses, moves there piece by piece. The references and pieces are a stored format.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any

from evershard._local_state.snapshot import pack, unpack
from evershard._local_state.table import MARKS, Stored
from evershard._local_state.team import Team
from evershard._run.stored.membership import Membership
from evershard._run.values.aliases import Linker
from evershard._run.values.decoding import Decoder, Lost
from evershard._run.values.encoding import Context, Encoder, Record
from evershard._run.values.kinds import SCALARS
from evershard._run.values.stamps import Stamper
from evershard.job import step_of

#: Several ranks share equal blobs, so they agree which are unused. They do that at every such commit.
_COMMITS_PER_SWEEP = 64
#: A list's newest items may still change, so they stay in its tail.
_OPEN_ITEMS = 2
#: The items of a frame, if they are numbers and otherwise.
_FRAME_ITEMS = (32, 4)
#: Frames move to a blob before a commit would compare them between the ranks as it does large tensors.
_FRAMES_BYTES_MAX = 6000
#: Nothing removes a blob that no commit has named, so a run with resident rows commits at once after a larger one.
_UNNAMED_BYTES_MAX = 64 << 10


class Blobs:
    """Those of one start of a rank. `token` identifies that start."""

    def __init__(self, member: Membership, team: Team, token: Callable[[], str]):
        self._member = member
        self._team = team
        self._token = token
        #: All that this rank has put or loaded, and not removed. One that `get` has returned also stands for its chain.
        self._stored: set[Stored] = set()
        self._loaded: dict[Stored, bytes] = {}
        self._commits = 0
        self._sweeps = 0
        self._needs_commit = False

    @property
    def is_first_rank(self) -> bool:
        return not self._team.rank

    def put(self, data: bytes) -> Stored:
        """After a sweep, equal bytes get other rows, so no rank can remove what another has just written."""
        table = self._member.table
        stored = Stored.of(self._token(), self._sweeps, data)
        if stored not in self._stored and (self.is_first_rank or table.get(MARKS, stored) is None):
            table.put(MARKS, stored.run, stored.clock, data)
            self._needs_commit |= len(data) > _UNNAMED_BYTES_MAX and self.is_first_rank
        self._stored.add(stored)
        return stored

    def get(self, reference: Sequence[Any]) -> bytes:
        stored = Stored(*reference)
        if stored not in self._loaded:
            if (data := self._member.table.get(MARKS, stored)) is None:
                raise Lost("the cluster no longer has it")
            self._loaded[stored] = data
        return self._loaded[stored]

    def adopt(self, references: Collection[Sequence[Any]]) -> None:
        """Those of an earlier start, which this one removes once it does not use them."""
        self._stored.update(Stored(*reference) for reference in references)

    def release(self, is_owner: bool) -> None:
        """Follows the arrival of a restart."""
        self.adopt(list(self._loaded) if is_owner else [])
        self._loaded = {}

    def unused(self, used: Callable[[], set[Stored]]) -> set[Stored]:
        return self._stored - used() if self._stored else set()

    def after_commit(self, used: Callable[[], set[Stored]], may_have_unused: bool) -> bool:
        """`used` returns those that the commit refers to. Returns whether it has swept. All ranks must call this."""
        self._commits += 1
        if self._needs_commit:
            self._needs_commit = False
            step_of(self._member.join()).drain()
        if self._commits % _COMMITS_PER_SWEEP if self._team.size > 1 else not may_have_unused:
            return False
        self._sweeps += 1
        unused = self.unused(used)
        self._stored -= unused
        if self._team.size > 1:
            lists = [json.loads(text) for text in self._team.gather(json.dumps(list(unused)).encode())]
            unused = {Stored(*reference) for found in lists for reference in found}
            if unused:
                lists = [
                    json.loads(text) for text in self._team.gather(json.dumps(list(unused & self._stored)).encode())
                ]
                unused -= {Stored(*reference) for found in lists for reference in found}
        if unused and self.is_first_rank:
            step_of(self._member.join()).drain()
            self._member.table.remove(MARKS, *unused)
        return True


class Log:
    """Encodes only the new items of a list that grows. Older ones are packed *frames*, and the oldest are blobs."""

    def __init__(self) -> None:
        self.blobs: list[Stored] = []
        self.has_tensors = False
        self._frames: list[bytes] = []
        self._packed = b""
        #: How many items are in frames and blobs, and their quick stamp.
        self._count = 0
        self._stamp: object = None
        #: The same at the last thorough look.
        self._checked: tuple[int, object] = (0, None)

    def continues(self, items: list[object], quick: Stamper) -> bool:
        return len(items) >= self._count and (not self._count or quick.stamp_of_head(items, self._count) == self._stamp)

    def is_intact(self, items: list[object], thorough: Stamper) -> bool:
        count, stamp = self._checked
        if count and thorough.stamp_of_head(items, count) != stamp:
            return False
        if count != self._count:
            self._checked = (self._count, thorough.stamp_of_head(items, self._count))
        return True

    def record(self, items: list[object], new: Callable[[], Encoder], quick: Stamper, blobs: Blobs) -> Record:
        """`new` returns an encoder. A frame with gaps is returned in place of the list."""
        end = len(items) - _OPEN_ITEMS
        if end - self._count >= _FRAME_ITEMS[type(items[-1]) not in SCALARS]:
            encoder = new()
            frame = encoder.record(encoder.items(items[self._count : end]))
            if frame.gaps or frame.needs:
                return frame._replace(gaps=[*frame.gaps, *(f"a {name} cannot be stored" for name in frame.needs)])
            self.has_tensors |= frame.has_tensors
            self._frames.append(frame.packed())
            self._count = end
            self._stamp = quick.stamp_of_head(items, end)
            self._packed = pack(([*map(list, self.blobs[-1:])], [*map(len, self._frames)], b"".join(self._frames)))
            if len(self._packed) > _FRAMES_BYTES_MAX:
                self.blobs.append(blobs.put(self._packed))
                self._frames = []
                self._packed = pack(([list(self.blobs[-1])], [], b""))
        encoder = new()
        tree = ["log", encoder.add_bytes(self._packed), encoder.items(items[self._count :])]
        encoder.number(items)
        record = encoder.record(tree)
        return record._replace(has_tensors=record.has_tensors or self.has_tensors)


def items_of_log(context: Context, record: Record, blobs: Blobs, linker: Linker) -> list[object]:
    _, span, tail = json.loads(record.tree)
    decoder = Decoder(context, record, linker)
    items: list[object] = []
    for frame in map(Record.unpacked, _frames_of(decoder.bytes_at(span), blobs)):
        items += Decoder(context, frame, Linker()).items(json.loads(frame.tree), [])
    return items + decoder.items(tail, [])


def _frames_of(data: bytes, blobs: Blobs) -> Iterator[bytes]:
    """Oldest first."""
    pieces = []
    while data:
        earlier, sizes, joined = unpack(data)
        pieces.append((sizes, joined))
        data = blobs.get(earlier[0]) if earlier else b""
    for sizes, joined in reversed(pieces):
        start = 0
        for size in sizes:
            yield joined[start : start + size]
            start += size
