"""Decides which tensors of a state are references. All ranks decide alike, because they share the state's layout."""

from __future__ import annotations

import copy
import hashlib
import json
from collections.abc import Callable, Mapping, Sequence

import torch
from torch import nn

from evershard._local_state import devices, module_states
from evershard._local_state.board import Board
from evershard._local_state.codec import Reference
from evershard._local_state.digests import DIGEST_BYTES
from evershard._local_state.frozen.checksums import is_supported, size_of
from evershard._local_state.frozen.fetching import Fetcher
from evershard._local_state.frozen.revising import Revision
from evershard._local_state.frozen.uploads import Uploads
from evershard._local_state.frozen.watching import Watcher
from evershard._local_state.snapshot import Place
from evershard._local_state.team import Team

#: Copying is cheaper for a smaller tensor, and for frozen tensors that are smaller together.
TENSOR_BYTES_MIN, TOTAL_BYTES_MIN = 64 << 10, 4 << 20

#: The ``state_dict()`` of each module, by its position among the objects.
States = Mapping[int, dict[str, object]]


class Frozen:
    """A commit calls `inspect`, `with_references`, `confirm` unless it defers, `agree`, `revision` and `finish`.

    Args:
        parameters: those of the modules. They show which detached tensors of a state are frozen.
        uploads: that of the first rank.
        new_fetcher: its result reads only the cluster.
    """

    def __init__(
        self,
        team: Team,
        parameters: Sequence[torch.Tensor],
        uploads: Uploads | None,
        board: Board,
        new_fetcher: Callable[[], Fetcher],
        clock: int,
    ):
        self._team = team
        self._parameters = parameters
        self._uploads = uploads
        self._board = board
        self._new_fetcher = new_fetcher
        #: That of the state that is being saved.
        self.clock = clock
        self._watcher = Watcher()
        #: During a commit: the frozen tensors, and their places in the states.
        self._tensors: dict[str, torch.Tensor] = {}
        self._places: dict[str, Place] = {}
        self._references: dict[str, tuple[Place, Reference]] = {}
        #: The ranks that have not called `confirm` in this commit.
        self.deferring: list[int] = []
        #: What this rank knows: the checksums of its settled tensors, and the first ids of its complete uploads.
        self._settled: dict[str, str] = {}
        self._first_ids: dict[str, int] = {}
        #: Changes with that knowledge.
        self.summary = bytes(DIGEST_BYTES)
        self._summaries = {self.summary}
        #: What all ranks have agreed on: the tensors that are settled and equal everywhere, and the uploads.
        self._equal: dict[str, str] = {}
        self._agreed_ids: dict[str, int] = {}

    def start(self, states: States) -> None:
        """Uploads the frozen tensors that the cluster lacks, so that not even the first commit copies them."""
        self.inspect(states, is_start=True)
        self.agree(set(self._team.gather_fixed(self.summary)))
        if not self._equal:
            return self.finish(is_start=True)
        with self._team.patiently():
            self.finish(is_start=True)
        self._summarize(self._settled)
        self.agree(set(self._team.gather_fixed(self.summary)))

    def inspect(self, states: States, is_start: bool = False) -> None:
        self._find(states)
        self._summarize(self._watcher.settled(self._tensors, self.clock, is_start))
        if self._team.size == 1:
            self.agree({self.summary})

    def confirm(self, *earlier: devices.Staging) -> bool:
        """Whether the tensors on devices are unchanged. If not, the commit must begin again.

        Its wait also ends the `earlier` transfers.
        """
        if (check := self._watcher.check) is None:
            return True
        check.start()
        devices.wait(*earlier, check.now.staging)
        check.now.release()
        return not check.changed()

    def can_defer(self) -> bool:
        """Whether `revision` may take the place of `confirm` on this rank. An upload must not read a changed tensor."""
        check = self._watcher.check
        is_uploaded = self._agreed_ids.keys() >= set(self._equal.values())
        return check is not None and not check.is_suspect and is_uploaded and self._board.is_available

    def revision(self, writers: Sequence[int]) -> Revision | None:
        """This rank's `State.revise`. It starts the check, and follows the exchanges, which would wait for that."""
        rank = self._team.rank
        check = self._watcher.check if rank in self.deferring else None
        if check is not None:
            check.start()
        elif not self.deferring or writers[rank] != rank:
            return None
        self._board.connect()
        arguments = (self.clock, self._references, check, rank, self.deferring, writers)
        return Revision(self._board, self._new_fetcher, *arguments)

    def is_agreed(self, summaries: set[bytes]) -> bool:
        return summaries == self._summaries

    def agree(self, summaries: set[bytes]) -> bool:
        """All ranks call this with all their summaries. Returns whether a tensor is no longer known to be equal."""
        if self.is_agreed(summaries):
            return False
        known = [json.loads(one) for one in self._team.gather(json.dumps([self._settled, self._first_ids]).encode())]
        before = self._equal
        self._equal = {name: one for name, one in self._settled.items() if all(of.get(name) == one for of, _ in known)}
        self._agreed_ids = known[0][1]
        self._summaries = summaries
        return not before.keys() <= self._equal.keys()

    def with_references(self, states: States) -> States:
        """Copies of those states in which a tensor has become a reference."""
        changed: dict[int, dict[str, object]] = {}
        self._references = {}
        for name, checksum in self._equal.items():
            if checksum in self._agreed_ids and self._settled.get(name) == checksum:
                at, key = self._places[name]
                if at not in changed:
                    changed[at] = copy.copy(states[at])
                changed[at][key] = reference = Reference.of(self._tensors[name], checksum, self._agreed_ids[checksum])
                self._references[name] = ((at, key), reference)
                if self._uploads is not None:
                    self._uploads.note_use(checksum, self.clock)
        return changed

    def finish(self, is_start: bool = False) -> None:
        """Follows the copy of the state, before the script can write to a tensor again."""
        tensors = self._tensors
        self._tensors = {}
        if self._uploads is not None:
            self._uploads.write({checksum: tensors[name] for name, checksum in self._equal.items()}, is_start)

    def tidy(self) -> None:
        """Follows the last upload of the state."""
        if self._uploads is not None:
            self._uploads.tidy(is_end=True)

    def close(self) -> None:
        self._watcher.close()
        self._board.close()
        if self._uploads is not None:
            self._uploads.close()

    def _summarize(self, settled: dict[str, str]) -> None:
        first_ids = {} if self._uploads is None else self._uploads.complete()
        if (settled, first_ids) != (self._settled, self._first_ids):
            self._settled = settled
            self._first_ids = first_ids
            text = json.dumps([settled, first_ids], sort_keys=True).encode()
            self.summary = hashlib.blake2b(text, digest_size=DIGEST_BYTES).digest()

    def _find(self, states: States) -> None:
        self._tensors = {}
        self._places = {}
        addresses: set[int] | None = None
        for at, state in states.items():
            for key, value in state.items():
                if not isinstance(value, torch.Tensor):
                    continue
                if type(value) is nn.Parameter:
                    is_frozen = not value.requires_grad and _is_worthwhile(value)
                elif type(value) is torch.Tensor and _is_worthwhile(value):
                    # It is a part of a quantized parameter, or the module overrides ``state_dict()``.
                    addresses = self._frozen_addresses() if addresses is None else addresses
                    is_frozen = value.data_ptr() in addresses
                else:
                    continue
                if is_frozen and type(key) is str:
                    self._tensors[f"{at}.{key}"] = value
                    self._places[f"{at}.{key}"] = (at, key)
        if sum(map(size_of, self._tensors.values())) < TOTAL_BYTES_MIN:
            self._tensors = {}

    def _frozen_addresses(self) -> set[int]:
        frozen = module_states.tensors_of(one for one in self._parameters if not one.requires_grad)
        return {one.data_ptr() for one in frozen if is_supported(one)}


def _is_worthwhile(tensor: torch.Tensor) -> bool:
    return size_of(tensor) >= TENSOR_BYTES_MIN and is_supported(tensor)
