"""Ends a check behind the next step, and corrects the state if it refers to a tensor that had changed at its commit.

Each host's writer seals its copy only when it has the result of every rank, and no step commits without that copy. A
tensor that has changed on any rank becomes part of the state for all of them. The next step's optimizer waits for this
commit, so only a write before it can have replaced the values.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence

import numpy as np

from evershard._local_state.board import Board
from evershard._local_state.codec import Reference
from evershard._local_state.frozen.checksums import checksums_of, flat
from evershard._local_state.frozen.fetching import Fetcher
from evershard._local_state.frozen.watching import Check
from evershard._local_state.snapshot import Place, Snapshot

#: The bytes of tensors, by their checksums.
_Values = dict[str, np.ndarray]


class Revision:
    """That of one commit on one rank. Any thread may call it once, as a `State.revise`.

    Args:
        references: the place and the reference of each tensor that the state leaves out, by its name.
        check: None if this rank has waited for its own.
        deferring: the ranks that have not.
        writers: the writer of each rank's host.
    """

    def __init__(
        self,
        board: Board,
        new_fetcher: Callable[[], Fetcher],
        clock: int,
        references: Mapping[str, tuple[Place, Reference]],
        check: Check | None,
        rank: int,
        deferring: Sequence[int],
        writers: Sequence[int],
    ):
        self._board = board
        self._new_fetcher = new_fetcher
        self._clock = clock
        self._references = references
        self._check = check
        self._rank = rank
        self._deferring = deferring
        self._writers = writers

    def __call__(self, copied: np.ndarray | None) -> list[np.ndarray] | None:
        own, values = self._own_changes()
        note = json.dumps(own).encode() if own else b""
        notes = self._board.exchange(self._clock, note, self._deferring, is_reader=copied is not None or bool(own))
        if not notes:
            return None
        changes: dict[int, dict[str, str]] = {rank: json.loads(one) for rank, one in notes.items()}
        self._require_values(changes)
        self._send_to_writers(changes, values)
        if copied is None:
            return None
        changed = {name: self._references[name] for some in changes.values() for name in some}
        of_ranks = [
            {place: changes.get(rank, {}).get(name, old.checksum) for name, (place, old) in changed.items()}
            for rank in range(len(self._writers))
        ]
        needed = {checksum for some in of_ranks for checksum in some.values()}
        # The ranks without a write had the uploaded values, which their next step may have overwritten.
        with self._new_fetcher() as fetch:
            for _, old in changed.values():
                if old.checksum in needed and old.checksum not in values:
                    values[old.checksum] = flat(fetch(old)).numpy()
        return Snapshot(copied.data).with_values(of_ranks, values)

    def _own_changes(self) -> tuple[dict[str, str], _Values]:
        """The checksum of each changed tensor by its name, and their values. It is empty if those are gone."""
        if (check := self._check) is None:
            return {}, {}
        owners = {name: owner for name, owner in check.owners.items() if name in self._references}
        checksums = {}
        values = {}
        try:
            for owner in set(owners.values()).intersection(check.changed()):
                checksums[owner] = ""
                if (tensor := check.now.values_of(owner)) is not None:
                    (checksums[owner],) = checksums_of([tensor])
                    values[checksums[owner]] = flat(tensor).numpy()
        finally:
            check.now.release()
        return {name: checksums[owner] for name, owner in owners.items() if owner in checksums}, values

    def _require_values(self, changes: Mapping[int, Mapping[str, str]]) -> None:
        for rank, some in changes.items():
            for key in (self._references[name][0][1] for name, checksum in some.items() if not checksum):
                who = f"rank {rank}" if len(self._writers) > 1 else "it"
                raise RuntimeError(
                    f"a step is not committed, because {who} has changed the frozen parameter {key!r} through .data, "
                    "and the next step has overwritten those values before they were copied: start the run again to "
                    "continue. To prevent this, write under torch.no_grad() without .data, or after optimizer.step()"
                )

    def _send_to_writers(self, changes: Mapping[int, Mapping[str, str]], values: _Values) -> None:
        """Adds to a writer's `values` those that it lacks. If all ranks have made the same write, nothing is sent."""
        holders: dict[str, list[int]] = {}
        sizes = {}
        for rank, some in changes.items():
            for name, checksum in some.items():
                holders.setdefault(checksum, []).append(rank)
                sizes[checksum] = self._references[name][1].size
        for checksum, ranks in holders.items():
            receivers = set(self._writers).difference(ranks)
            if self._rank in receivers:
                values[checksum] = np.empty(sizes[checksum], np.uint8)
            if receivers and self._rank in (ranks[0], *receivers):
                self._board.transfer(checksum, values[checksum], ranks[0], receivers)
