"""Copies the local state before each tick of a worker."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable
from typing import Any

from evershard._local_state.copier import Copier
from evershard._local_state.frozen.fetching import Fetcher
from evershard._local_state.keeper import Keeper
from evershard._local_state.late_changes import LateChanges
from evershard._local_state.objects import Objects
from evershard._local_state.snapshot import Snapshot
from evershard._local_state.team import Team
from evershard._step.hooks import Hook, Tick
from evershard._torch.device import streams
from evershard.cluster import Cluster
from evershard.errors import EvershardError


class Tracker(Hook):
    """At most one copy is unfinished, and its tick waits for it and for its mirror."""

    def __init__(self, objects: Objects, team: Team, copier: Copier, keeper: Keeper, clock: int, slots: int):
        self.keeper = keeper
        self._objects, self._team, self._copier, self._slots = objects, team, copier, slots
        self._run, self._before = keeper.runs
        self._clock = self._copied = clock
        self._copy_count = 0
        self._wait_for_copy: Callable[[], None] | None = None
        self.late_changes: LateChanges | None = None

    @property
    def clock(self) -> int:
        return self._clock

    def last_copy(self) -> bytes | None:
        """The state of `clock`, while this host has all of it."""
        self._finish_copy()
        return self.keeper.read_copy(self._run if self._copy_count else self._before, self._clock)

    def last_state(
        self, cluster: Cluster, job: str, at: int, rank: int = 0, shares: bool = False, joins: bool = True
    ) -> dict[str, Any] | None:
        """One module's part of `last_copy`, or None. With `shares`, unchanged frozen tensors are the module's own.

        The first rank gets sharded tensors joined if it `joins` them. Any other rank gets its own shards.
        """
        self._finish_copy()
        # All ranks of a host may do this at once. A copy of release 0.4.0 cannot be mapped.
        mapped = self._copier.copies.map(self._run if self._copy_count else self._before, self._clock)
        if (data := self.last_copy() if mapped is None else mapped.data) is None:
            return None
        with Fetcher(cluster, job, self._objects.parameters, shares) as fetch:
            found = Snapshot(data)
            if joins and not rank:
                return dict(found.whole(at, rank, fetch))
            return dict(found.part(at, rank, self._objects.layouts, fetch))

    def before_tick(self, tick: Tick) -> None:
        # A repeated tick may have succeeded already, and its copy may be the only valid one.
        if self._copied == self._clock:
            self._copy(self._clock + 1, tick)
        if self._wait_for_copy is not None:
            tick.before_sending.append(self._wait_for_copy)
        tick.before_sending.append(functools.partial(self._mirror, self._copied, tick.is_behind))

    def after_tick(self, clock: int | None) -> None:
        self._clock = self._clock + 1 if clock is None else clock
        if self._copied != self._clock:
            # The worker came too late for a step, and its gradients went into a later one.
            self._copy(self._clock, Tick())
            # The tick has succeeded, so it must not raise. The keeper's thread sends a copy that is missing.
            with contextlib.suppress(EvershardError):
                self._mirror(self._clock)
        if self._copier.is_writer and self._copy_count == self._slots - 1:
            self._copier.copies.remove([self._before], on_all_hosts=True)
        if self.late_changes is not None:
            self.late_changes.after_tick(self._clock)

    def before_lookup(self) -> None:
        if self.late_changes is not None:
            self.late_changes.before_lookup(self.last_copy)

    def before_leave(self) -> None:
        if self.late_changes is not None:
            self.late_changes.before_leave()
        self.keeper.await_first_host()
        self.keeper.save()
        if self._objects.frozen is not None:
            self._objects.frozen.tidy()

    def on_leave(self, has_left: bool) -> None:
        self._copier.copies.borrowed.clear()
        if self._objects.frozen is not None:
            self._objects.frozen.close()
        # The worker's queue has stopped, so at most one tick may still complete.
        self.keeper.close(is_saved=has_left, ahead=1)

    def _mirror(self, clock: int, is_behind: bool = False) -> None:
        if self.keeper.mirror is not None:
            self.keeper.mirror.send(self._run, clock, is_behind)

    def _finish_copy(self) -> None:
        if self._wait_for_copy is not None:
            self._wait_for_copy()
            self._wait_for_copy = None

    def _copy(self, clock: int, tick: Tick) -> None:
        self._finish_copy()
        if (frozen := self._objects.frozen) is not None:
            frozen.clock = clock
        state = self._objects.save(self._team, self._copier.writers, tick)
        if frozen is not None:
            state.revise = frozen.revision(self._copier.writers)
        slot = str(self._copy_count % self._slots)
        self._wait_for_copy = self._copier.write(self._run, slot, clock, state, tick.is_behind)
        self._copied, self._copy_count = clock, self._copy_count + 1
        if frozen is not None:
            frozen.finish()
        streams.release()
