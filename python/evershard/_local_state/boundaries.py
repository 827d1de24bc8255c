"""Records the local state at each tick of a run with resident rows, and stores it only for a commit.

A tick copies everything except the large parameters, buffers and optimizer state, which it *borrows*. They rarely
change before the next ``optimizer.step()``, so until then a commit can still copy them. It first compares their version
counters, and a sample of their bytes, because a write through ``.data`` does not count as a version.

Tensors on an accelerator are not borrowed. A tick copies them on that device, which needs no wait.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import numpy as np
import torch

from evershard._local_state.copier import Copier
from evershard._local_state.device_copy import DeviceCopy
from evershard._local_state.keeper import Keeper
from evershard._local_state.objects import Objects
from evershard._local_state.state import State
from evershard._local_state.team import Team
from evershard._local_state.tracker import Tracker
from evershard._step.hooks import Tick
from evershard._torch.compat import private

#: A smaller state is copied at each tick, and so is a smaller tensor of any state. A forward pass may change a buffer.
STATE_BYTES_MIN, TENSOR_BYTES_MIN, BUFFER_BYTES_MIN = 1 << 20, 64 << 10, 1 << 20
_SAMPLED_WORDS = 64
#: One for the last commit, and one for the next.
_SLOTS = 2


class _Borrowed(NamedTuple):
    tensor: torch.Tensor
    version: int
    #: A view of some of its words, and their bytes at the tick.
    words: np.ndarray
    sample: bytes


class _Recorded:
    """The `BoundaryState` of one clock."""

    def __init__(self, tracker: BoundaryTracker, clock: int, state: State, borrowed: list[_Borrowed]):
        self._tracker, self._clock, self._state, self._borrowed = tracker, clock, state, borrowed
        self.is_copied = not borrowed
        self._take = tracker.device_copy.number if state.late else None
        self._wait_for_copy: Callable[[], None] | None = None

    def is_intact(self) -> bool:
        return self._take in (None, self._tracker.device_copy.number) and all(
            private.version_of(one.tensor) == one.version and one.words.tobytes() == one.sample
            for one in self._borrowed
        )

    def copy(self) -> None:
        if self._take is not None:
            self._tracker.device_copy.fetch(self._take)
        self._wait_for_copy = self._tracker.copy(self._clock, self._state)

    def store(self) -> None:
        if self._wait_for_copy is not None:
            self._wait_for_copy()
        self._tracker.keeper.store_next(self._clock)

    def confirm(self) -> None:
        self._tracker.confirm(self._clock)


class BoundaryTracker(Tracker):
    """For a single rank. `clock` and the copies are those of the last commit."""

    def __init__(self, objects: Objects, team: Team, copier: Copier, keeper: Keeper, clock: int):
        super().__init__(objects, team, copier, keeper, clock, _SLOTS)
        self._ticked = clock
        self.device_copy = DeviceCopy()

    def before_tick(self, tick: Tick) -> None:
        clock, frozen = self._ticked + 1, self._objects.frozen
        if frozen is not None:
            frozen.clock = clock
        state = self._objects.save(self._team, self._copier.writers, tick, self.device_copy)
        tick.state = _Recorded(self, clock, state, self._detach(state))
        if frozen is not None:
            frozen.finish()

    def after_tick(self, clock: int | None) -> None:
        self._ticked += 1

    def copy(self, clock: int, state: State) -> Callable[[], None] | None:
        """Writes to the slot that the last commit does not use. The result waits until the copy is valid."""
        return self._copier.write(self._run, str(self._copy_count % _SLOTS), clock, state, is_behind=True)

    def confirm(self, clock: int) -> None:
        self._clock, self._copy_count = clock, self._copy_count + 1
        if self._copy_count == 1:
            self._copier.copies.remove([self._before], on_all_hosts=True)
        self.keeper.index()

    def _detach(self, state: State) -> list[_Borrowed]:
        """Gives the state its own copy of each buffer that it does not borrow."""
        borrowed: list[_Borrowed] = []
        is_large = state.size >= STATE_BYTES_MIN
        tensors = self._objects.large_tensors(TENSOR_BYTES_MIN, BUFFER_BYTES_MIN) if is_large else {}

        def may_borrow(buffer: np.ndarray) -> bool:
            if (tensor := tensors.get((buffer.ctypes.data, len(buffer))) if tensors else None) is None:
                return False
            words = buffer[: len(buffer) // 4 * 4].view(np.uint32)
            # An odd stride does not stay in one column.
            words = words[:: len(words) // _SAMPLED_WORDS | 1]
            borrowed.append(_Borrowed(tensor, private.version_of(tensor), words, words.tobytes()))
            return True

        state.detach(may_borrow)
        return borrowed
