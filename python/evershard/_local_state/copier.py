"""Divides the writing of a copy among a host's ranks and threads.

One rank per host, the *writer*, owns the file. It sends its tick only after it has sealed the whole copy, and no step
commits without that tick.

The ranks of a host each copy a share of a state of at least 16 MiB, and 1 MiB for each rank of the job. One rank copies
all of it if a sample of each tensor shows that DDP's parameters differ, or `Run` doubts that they are equal.

Of a sharded state, each rank writes its own version into its host's file. Only what another host keeps too goes through
the process group, in pieces.
"""

from __future__ import annotations

import functools
import secrets
from collections.abc import Callable, Sequence

import numpy as np

from evershard._local_state.copies import TOKEN_BYTES, Copies, body_of, partial
from evershard._local_state.seals import blocks_of, sum_of
from evershard._local_state.state import Shards, State
from evershard._local_state.team import Team

#: These stand for the checksum of a block that has none yet.
_MISSING, _COPIED = -2, -1


class Copier:
    """`writers` has the writer of each rank's host."""

    def __init__(self, copies: Copies, team: Team, writers: Sequence[int]):
        self.copies, self._team, self._writer = copies, team, writers[team.rank]
        self.is_writer = self._writer == team.rank
        self.writers = writers
        self._on_host = [rank for rank, writer in enumerate(writers) if writer == self._writer]

    def write(self, run: str, slot: str, clock: int, state: State, is_behind: bool) -> Callable[[], None] | None:
        """All ranks must call this. With `is_behind`, it may return a function that waits until the copy is valid."""
        size = state.size
        places: dict[int, slice] = {}
        if (shards := state.shards) is not None:
            places = shards.division.places(shards.division.kept_by(self._writer), shards.start)
            size = max(place.stop for place in places.values())
            slot = slot if len(places) == len(shards.division.sizes) else partial(slot)
        blocks = blocks_of(size)
        is_joint = state.is_everywhere or shards is not None
        token = secrets.token_bytes(TOKEN_BYTES) if is_joint else bytes(TOKEN_BYTES)
        file = target = self.copies.begin(run, slot, size, token) if self.is_writer else None
        sums = [_MISSING] * len(blocks)
        if is_joint:
            token = self._team.gather_fixed(token)[self._writer]
            target = file if self.is_writer else self.copies.borrow(run, slot, token)
        if shards is not None:
            self._place(shards, places, None if target is None else body_of(target))
        elif state.is_everywhere:
            if target is not None:
                own = range(self._on_host.index(self._team.rank), len(blocks), len(self._on_host))
                self._copy(state, body_of(target), {at: blocks[at] for at in own}, sums, is_behind)
            reports = self._team.gather_fixed(np.array(sums, np.int64).tobytes())
            sums = np.max([np.frombuffer(reports[rank], np.int64) for rank in self._on_host], 0).tolist()
        if file is None:
            return None if state.revise is None else self.copies.sealer.start(functools.partial(state.revise, None))
        mapped, body = file, body_of(file)
        self._copy(state, body, {at: one for at, one in enumerate(blocks) if sums[at] == _MISSING}, sums, is_behind)

        def finish() -> None:
            state.wait()
            for at, block in enumerate(blocks):
                if state.late:
                    state.copy(body, block, is_late=True)
                if sums[at] == _COPIED:
                    sums[at] = sum_of(body[block])
            if state.revise is not None and (revised := state.revise(body[:size])) is not None:
                self.copies.write(run, slot, clock, State(revised))
            else:
                self.copies.seal(mapped, clock, size, sums)

        if is_behind and (state.late or state.revise or len(blocks) > 1):
            return self.copies.sealer.start(finish)
        finish()
        return None

    def _place(self, shards: Shards, places: dict[int, slice], body: np.ndarray | None) -> None:
        """Fills the `places` of the versions in each host's file. `body` is None if this rank cannot reach that."""
        team = self._team
        division = shards.division
        senders = {version: rank for rank, version in reversed(list(enumerate(division.of_ranks)))}
        own = division.version_of(team.rank)
        if body is not None and senders[own] == team.rank:
            np.concatenate(shards.own, out=body[places[own]])
        has_file = team.gather_fixed(bytes([body is not None]))

        def lacking(host: int) -> list[int]:
            kept = ((version, senders[version]) for version in division.kept_by(host))
            return [version for version, rank in kept if self.writers[rank] != host or not any(has_file[rank])]

        sent = {version for host in division.hosts for version in lacking(host)}
        targets = {}
        if body is not None and self.is_writer:
            targets = {senders[version]: body[places[version]] for version in lacking(team.rank)}
        longest = max((division.sizes[version] for version in sent), default=0)
        team.collect(shards.own if own in sent else (), longest, targets, division.transfer_bytes)

    def _copy(self, state: State, body: np.ndarray, blocks: dict[int, slice], sums: list[int], is_behind: bool) -> None:
        """Unless `is_behind`, a thread sums each finished block while the next is copied."""

        def add(at: int) -> None:
            if sums[at] == _COPIED:
                sums[at] = sum_of(body[blocks[at]])

        for at, block in blocks.items():
            state.copy(body, block)
            sums[at] = _COPIED
            if not is_behind and len(blocks) > 1:
                self.copies.sealer.offer(add, at)
        # That thread may get no core, so nothing waits for it.
        for at in () if is_behind else reversed(blocks):
            add(at)
