"""Records the local state at each tick of a run with resident rows, and stores it only for a commit.

A tick copies everything except the large parameters, buffers and optimizer state, which it borrows (loans.py).

Tensors on an accelerator are not borrowed. A tick copies them on that device, which needs no wait.

With several ranks, a tick gives the first one the small states of the others. Of a sharded state, each rank copies its
own version, and sends it only for a commit (shipping.py).
"""

from __future__ import annotations

import threading
from collections.abc import Callable

import numpy as np

from evershard._local_state.copier import Copier
from evershard._local_state.copies import body_of
from evershard._local_state.device_copy import DeviceCopy
from evershard._local_state.keeper import Keeper
from evershard._local_state.loans import Loans
from evershard._local_state.objects import Objects
from evershard._local_state.shipping import Shipping
from evershard._local_state.state import Shards, State
from evershard._local_state.team import Team
from evershard._local_state.tracker import Tracker
from evershard._step.hooks import Tick
from evershard._torch.device import streams
from evershard.cluster import Cluster

#: A smaller state is copied at each tick, and so is a smaller tensor of any state.
STATE_BYTES_MIN = 1 << 20
TENSOR_BYTES_MIN = 64 << 10
#: One for the last commit, and one for the next.
_SLOTS = 2

#: Returns when a copy is valid. It raises if it still waits for another rank when the event is set.
Finish = Callable[[threading.Event], None]


class _Recorded:
    """The `BoundaryState` of one clock."""

    def __init__(self, tracker: BoundaryTracker, clock: int, state: State, has_loans: bool):
        self._tracker, self._clock, self._state = tracker, clock, state
        self._loan = tracker.loans.number if has_loans else None
        self._take = tracker.device_copy.number if state.late else None
        self._finish_copy: Finish | None = None

    def copy(self) -> bool:
        if not self._is_intact():
            return False
        if self._take is not None:
            self._tracker.device_copy.fetch(self._take)
        finish = self._tracker.copy(self._clock, self._state)
        # On another thread than the script's, a write may have come during the copy.
        if not self._is_intact():
            self._tracker.discard(self._state, finish)
            return False
        self._finish_copy = finish
        return True

    def expire(self) -> None:
        if self._loan == self._tracker.loans.number:
            self._tracker.loans.end()

    def _is_intact(self) -> bool:
        has_device_copy = self._take in (None, self._tracker.device_copy.number)
        return has_device_copy and (self._loan is None or self._tracker.loans.are_intact(self._loan))

    def store(self, stopped: threading.Event) -> None:
        if self._finish_copy is not None:
            self._finish_copy(stopped)
            self._tracker.keeper.store_next(self._clock)
        elif self._state.shards is not None:
            self._tracker.shipping.send(self._clock, self._state.shards, stopped)

    def confirm(self) -> None:
        self._tracker.confirm(self._clock)


class BoundaryTracker(Tracker):
    """Only the first rank writes copies. There, `clock` and the copies are those of the last commit."""

    def __init__(self, objects: Objects, team: Team, copier: Copier, keeper: Keeper, clock: int, shipping: Shipping):
        super().__init__(objects, team, copier, keeper, clock, _SLOTS)
        self._ticked = clock
        self.device_copy = DeviceCopy()
        self.loans = Loans()
        self.shipping = shipping

    @property
    def _free_slot(self) -> str:
        return str(self._copy_count % _SLOTS)

    def last_state(
        self, cluster: Cluster, job: str, at: int, rank: int = 0, shares: bool = False, joins: bool = True
    ) -> dict[str, object] | None:
        return None if self._team.rank else super().last_state(cluster, job, at, rank, shares, joins)

    def before_tick(self, tick: Tick) -> None:
        clock, frozen = self._ticked + 1, self._objects.frozen
        if frozen is not None:
            frozen.clock = clock
        state = self._objects.save(self._team, [0] * self._team.size, tick, self.device_copy)
        tick.state = _Recorded(self, clock, state, self._detach(state))
        if frozen is not None:
            frozen.finish()
        streams.release()

    def after_tick(self, clock: int | None) -> None:
        self._ticked += 1
        # The first tick of a start waits for its commit.
        if self._team.rank and self._copier.is_writer and self._ticked == self._clock + 1:
            self._copier.copies.remove([self._before])

    def on_leave(self, has_left: bool) -> None:
        self.shipping.close()
        self.loans.close()
        super().on_leave(has_left)

    def copy(self, clock: int, state: State) -> Finish:
        """Writes to the slot that the last commit does not use."""
        if state.shards is not None:
            return self._copy_sharded(self._free_slot, clock, state, state.shards)
        wait = self._copier.write(self._run, self._free_slot, clock, state, is_behind=True)
        return lambda _: None if wait is None else wait()

    def discard(self, state: State, finish: Finish) -> None:
        """Undoes `copy`. A sharded copy is not valid before its `finish`."""
        if state.shards is None:
            finish(threading.Event())
            self._copier.copies.begin(self._run, self._free_slot, state.size)

    def confirm(self, clock: int) -> None:
        self._clock, self._copy_count = clock, self._copy_count + 1
        if self._copy_count == 1:
            self._copier.copies.remove([self._before], on_all_hosts=True)
        self.keeper.index()

    def _copy_sharded(self, slot: str, clock: int, state: State, shards: Shards) -> Finish:
        copies = self._copier.copies
        places = shards.division.places(shards.division.kept_by(0), shards.start)
        size = max(place.stop for place in places.values())
        file = copies.begin(self._run, slot, size)
        for is_late in (False, True):
            state.copy(body_of(file), slice(0, state.size), is_late)

        def finish(stopped: threading.Event) -> None:
            targets = {version: body_of(file)[place] for version, place in places.items()}
            targets.pop(shards.division.version_of(0))[:] = shards.own[0]
            self.shipping.receive(clock, shards, targets, stopped)
            copies.seal(file, clock, size)

        return finish

    def _detach(self, state: State) -> bool:
        """Gives the state its own copy of each buffer that it does not borrow. Returns whether it borrows any."""
        tensors = self._objects.large_tensors(TENSOR_BYTES_MIN) if state.size >= STATE_BYTES_MIN else {}
        places = state.live_places() if tensors else set()
        lent = self.loans.take({place: tensors[place] for place in places & tensors.keys()})
        state.detach(lent)
        if state.shards is not None:
            state.shards = state.shards._replace(own=[np.concatenate(state.shards.own)])
        return bool(lent)
