"""Copies the local state before each tick of a worker."""

from __future__ import annotations

import warnings
from typing import Any

from evershard._resume.copies import Copies
from evershard._resume.keeper import Keeper
from evershard._resume.objects import Objects
from evershard._resume.team import Team
from evershard._step.hooks import Hook, Tick
from evershard.errors import LoopWarning


class Tracker(Hook):
    """`copies` is None unless this process writes the host's copies."""

    def __init__(
        self, objects: Objects, team: Team, copies: Copies | None, keeper: Keeper, clock: int, slots: int, warns: bool
    ):
        self.keeper = keeper
        self._objects, self._team, self._copies, self._slots = objects, team, copies, slots
        self._run, self._before = keeper.runs
        self._clock = self._copied = clock
        self._copy_count = 0
        self._at_tick: list[Any] | None = None
        self._warns = warns

    @property
    def clock(self) -> int:
        return self._clock

    def last_copy(self) -> bytes | None:
        """The state of `clock`, while this host has it."""
        return self.keeper.read_copy(self._run if self._copy_count else self._before, self._clock)

    def before_tick(self, tick: Tick) -> None:
        # A repeated tick may have succeeded already, and its copy may be the only valid one.
        if self._copied == self._clock:
            self._copy(self._clock + 1)

    def after_tick(self, clock: int | None) -> None:
        self._clock = self._clock + 1 if clock is None else clock
        if self._copied != self._clock:
            # The worker came too late for a step, and its gradients went into a later one.
            self._copy(self._clock)
        if self._copies is not None and self._copy_count == self._slots - 1:
            self._copies.remove([self._before], on_all_hosts=True)
        self._at_tick = self._objects.fingerprint() if self._warns else None

    def before_lookup(self) -> None:
        at_tick, self._at_tick = self._at_tick, None
        if at_tick is not None and at_tick != self._objects.fingerprint():
            self._warns = False
            warnings.warn(
                "a scheduler or parameter changed between worker.tick() and the next step, and a restart would lose "
                "that change: make it before tick(), or call tick() again after it",
                LoopWarning,
                stacklevel=2,
            )

    def before_leave(self) -> None:
        self.keeper.save()

    def on_leave(self, has_left: bool) -> None:
        # The worker's queue has stopped, so at most one tick may still complete.
        self.keeper.close(is_saved=has_left, ahead=1)

    def _copy(self, clock: int) -> None:
        buffers = self._objects.save(self._team, self._copies is not None)
        if self._copies is not None:
            self._copies.write(self._run, self._copy_count % self._slots, clock, buffers)
        self._copied, self._copy_count = clock, self._copy_count + 1
