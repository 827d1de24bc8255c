"""Turns the events of the partitions that a worker holds into steps. It never ticks, and never waits for events.

Invariants:
- a step's progress covers exactly the events of that step and the ones before;
- a partition's release follows all of its events, and replies count for it again only once that tick is over;
- an error is raised after all events that were read before it.
"""

from __future__ import annotations

import contextlib
import copy
import math
import os
import threading
import time
from typing import Any, NamedTuple

from evershard._data.open_step import Leased
from evershard._data.partition_lane import Recipe
from evershard._data.stream.source import StreamReader, StreamSource, failure
from evershard._data.stream.watch import Demand, Held, Helper, Sync, View
from evershard._step.hooks import Progress
from evershard.job import Worker, step_of

_NEVER_BEHIND = 2**64 - 1


class Settings(NamedTuple):
    """The arguments of :class:`evershard.Stream`."""

    source: StreamSource
    recipe: Recipe
    max_wait: float
    fingerprint: int


class _Guarded:
    """A reader and the lock of its feed. The loop, the helper and `Prefetch` read, and the sync thread closes."""

    def __init__(self, reader: StreamReader):
        self.reader, self.lock, self.is_closed = reader, threading.Lock(), False

    def close(self) -> None:
        with self.lock:
            self.is_closed = True
            self.reader.close()


class Feed:
    """What a `StreamBatches` reads from."""

    lookahead = 0

    def __init__(self, worker: Worker, settings: Settings, identity: int):
        self.worker, self.identity, self._settings = worker, identity, settings
        #: Under DDP: an event, from which empty batches take their structure. A plain list needs none.
        self.model: list[Any] = [None] if settings.recipe.collate is list else []
        self._size = settings.recipe.batch_size * (settings.recipe.micro_batches or 1)
        self._pid = os.getpid()
        self._view: View | None = None
        #: By name: the job's number and the next offset of each partition that is held and not being released.
        self._numbers: dict[str, int] = {}
        self._positions: dict[str, int] = {}
        self._assigned: set[str] = set()
        self._releasing: set[int] = set()
        #: The step that is being filled, and when it is due although it is short.
        self._events: list[Any] = []
        self._progress: dict[int, Progress] = {}
        self._deadline = math.inf
        self._empty: Leased | None = None
        self._error: BaseException | None = None
        #: Whether the last read found a full step.
        self._is_busy = False
        self._helper = Helper()

    def open(self, held: set[int], is_padded: bool) -> None:
        """A tick removes the partitions that it releases from `held`."""
        self._unreleased, self._is_padded = held, is_padded
        # This waits for the ticks in flight, so the first reply has their offsets.
        clock = self.worker.clock
        handle = step_of(self.worker).handle.streams()
        self._guarded = guarded = _Guarded(self._settings.source.open())
        self.demand = Demand(handle)
        self._sync = Sync(handle, self._settings.fingerprint, clock, guarded.reader, guarded.close)
        self._sync.start()

    def close(self) -> None:
        if hasattr(self, "_sync") and self._pid == os.getpid():
            self._sync.stop()
            self.demand.stop()
            self._helper.stop()

    @property
    def has_events(self) -> bool:
        return bool(self._events)

    @property
    def seconds_left(self) -> float:
        """Until the step that is being filled is due, even if it has only progress."""
        return max(self._deadline - time.monotonic(), 0.0)

    def note_clock(self) -> None:
        """After its first step a worker repeats no other's, and a clock sent from the background would be stale."""
        if self._sync.clock != _NEVER_BEHIND and self.worker.clock != step_of(self.worker).first_clock:
            self._sync.clock = _NEVER_BEHIND

    def read(self) -> Leased | None:
        """The next step, if it has events and is full or due."""
        self._finish_releases()
        with self._guarded.lock:
            self._advance()
            self._is_busy = len(self._events) == self._size
            if self._is_busy or (self._events and (self._error is not None or not self.seconds_left)):
                return self.flush()
        if self._error is not None:
            raise self._error
        return None

    def filling(self) -> contextlib.AbstractContextManager[None]:
        """Decodes the next step during the block, unless events are scarce."""
        return self._helper.running(self._fill_early) if self._is_busy else contextlib.nullcontext()

    def flush(self, needs_batch: bool = False) -> Leased:
        """The step as it is. Without events, it has a batch only if `needs_batch`."""
        events, progress, recipe = self._events, list(self._progress.values()), self._settings.recipe
        self._events, self._progress, self._deadline = [], {}, math.inf
        if events:
            return recipe.step(events, progress, events[:1] if self._is_padded else [])
        if not needs_batch:
            return Leased(None, progress)
        self._empty = self._empty or recipe.step([], [], self.model)
        # The loop may change its batch.
        return copy.deepcopy(self._empty)._replace(progress=progress)

    def _fill_early(self) -> None:
        with self._guarded.lock:
            self._advance()

    def _advance(self) -> None:
        if self._error is not None:
            return
        try:
            if self._guarded.is_closed:
                raise RuntimeError("the stream is closed")
            self._follow_job()
            self._fill()
        except BaseException as error:
            # Also SystemExit from `decode` on the helper's thread, after which events are missing.
            self._error = error
            if not isinstance(error, Exception) and threading.current_thread() is threading.main_thread():
                raise

    def _fill(self) -> None:
        while wanted := self._size - len(self._events):
            events, offsets = self._guarded.reader.read(wanted)
            advanced = {name: offset for name, offset in offsets.items() if offset != self._positions.get(name)}
            if not events and not advanced:
                return
            self._check(len(events), wanted, advanced)
            if self._is_padded and not self.model:
                self.model = copy.deepcopy(events[:1])
            progress = {self._numbers[name]: (self._numbers[name], at, False) for name, at in advanced.items()}
            # One statement, so that a signal handler's exception does not part events from their progress.
            self._events, self._progress = self._events + events, {**self._progress, **progress}
            self._positions.update(advanced)
            self._deadline = min(self._deadline, time.monotonic() + self._settings.max_wait)

    def _check(self, count: int, wanted: int, advanced: dict[str, int]) -> None:
        wrong = {name: at for name, at in advanced.items() if name not in self._assigned or at < self._positions[name]}
        if wrong or count > wanted or not advanced:
            raise RuntimeError(
                f"read({wanted}) of {self._settings.source.identity} returned {count} events and the offsets "
                f"{wrong or advanced}: return at most that many, with the offsets after them, of assigned partitions"
            )

    def _finish_releases(self) -> None:
        with self._guarded.lock:
            ticked = self._releasing - self._unreleased
        if ticked:
            step_of(self.worker).drain()
            with self._guarded.lock:
                self._releasing -= ticked
                self._sync.renew()

    def _follow_job(self) -> None:
        if self._sync.error is not None:
            raise self._sync.error
        view = self._sync.view
        if view is None or view is self._view or view.round != self._sync.round:
            return
        self._view, numbers, positions, assigned, has_moved = view, {}, {}, set(), False
        for held in view.held:
            if held.number in self._releasing:
                continue
            own = self._positions[held.name] if self._numbers.get(held.name) == held.number else -1
            # The job's offset is ahead for a partition that is new here, and after a seek.
            position, has_moved = max(own, held.committed), has_moved or own < held.committed
            if held.is_surplus:
                self._release(held.number, position)
                continue
            numbers[held.name], positions[held.name] = held.number, position
            if held.number in view.missing:
                self._retire(held, position, view)
            else:
                assigned.add(held.name)
        if has_moved or assigned != self._assigned:
            self._guarded.reader.assign({name: at for name, at in positions.items() if name in assigned})
        self._numbers, self._positions, self._assigned = numbers, positions, assigned

    def _release(self, number: int, position: int) -> None:
        self._releasing.add(number)
        self._unreleased.add(number)
        self._progress[number], self._deadline = (number, position, True), 0.0

    def _retire(self, held: Held, position: int, view: View) -> None:
        if position < held.end:
            problem = f"the partition was deleted, although it had events up to offset {held.end}. Restore it"
            raise failure(self._settings.source.identity, held.name, position, problem, "end")
        # The job would refuse a later tick's progress for a partition that it has forgotten.
        if position == held.committed and held.number not in self._progress:
            view.gone.append(held.number)
