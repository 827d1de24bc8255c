"""Turns the events of the partitions that a worker holds into steps. It never ticks, and never waits for events.

Invariants:
- a step's progress covers exactly the events of that step and the ones before;
- a partition's release follows all of its events, and replies count for it again only once that step is committed;
- an error is raised after all events that were read before it, except those that are too few for a batch.
"""

from __future__ import annotations

import contextlib
import copy
import math
import os
import threading
import time
from typing import Any, NamedTuple

from evershard._data.leases import Leases
from evershard._data.open_step import Leased
from evershard._data.partition_lane import Recipe
from evershard._data.stream import source as sources
from evershard._data.stream.source import CheckedReader, Faults, Position, Stored, StreamReader, StreamSource, failure
from evershard._data.stream.watch import PARTITIONS_MAX, Demand, Helper, Sync, View
from evershard._step.hooks import Progress
from evershard.errors import StreamError, Unavailable
from evershard.job import Worker, step_of

#: For how long this host may see a partition shorter than another did, or not at all. NFS caches a listing for 60 s.
LATE_SECONDS = 65.0
#: For how long a trained partition must be missing, if the job could not recognize it after forgetting it.
FORGET_SECONDS = 20.0

_NEVER_BEHIND = 2**64 - 1


class Settings(NamedTuple):
    """The arguments of :class:`evershard.Stream`."""

    source: StreamSource
    recipe: Recipe
    max_wait: float
    fingerprint: int
    min_batch_size: int = 1


class _Short(NamedTuple):
    """Events that are too few for a batch, the positions after them, and when they are due."""

    events: list[Any]
    positions: dict[str, Position]
    deadline: float = math.inf


class _Guarded:
    """A reader and the lock of its feed. The loop and the helper read, and the sync thread closes."""

    def __init__(self, reader: StreamReader):
        self.reader, self.lock, self.is_closed = reader, threading.Lock(), False
        self.checked = reader if isinstance(reader, CheckedReader) else None

    def resume(self, positions: dict[str, Position]) -> None:
        if self.checked is not None:
            self.checked.resume(positions)
        else:
            self.reader.assign({name: position.offset for name, position in positions.items()})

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
        #: By number: the held partitions. One that is trained to its end may be left out until it changes.
        self._held: dict[int, Stored] = {}
        #: By name: the job's number and the position of each of those that is not being released.
        self._numbers: dict[str, int] = {}
        self._positions: dict[str, Position] = {}
        self._assigned: set[str] = set()
        self._releasing: set[int] = set()
        #: The step that is being filled, and when it is due although it is short.
        self._events: list[Any] = []
        self._progress: dict[int, Progress] = {}
        self._deadline = math.inf
        #: Follows that step, and is read again whenever the reader's partitions change.
        self._short = _Short([], {})
        self._faults = Faults(settings.source.identity)
        self._empty: Leased | None = None
        self._error: BaseException | None = None
        #: Whether the last read found a full step.
        self._is_busy = False
        self._helper = Helper()

    def open(self, leases: Leases, is_padded: bool) -> None:
        self._leases = leases
        self.is_padded = is_padded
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
        error, kept = self._error, len(self._short.events)
        if isinstance(error, StreamError) and kept:
            note = f"min_batch_size holds back {kept} earlier events, and a seek also skips those of its partition"
            raise StreamError(f"{error}. {note}", error.partition, error.offset) from error
        if error is not None:
            raise error
        return None

    def filling(self) -> contextlib.AbstractContextManager[None]:
        """Decodes the next step during the block, unless events are scarce."""
        return self._helper.running(self._fill_early) if self._is_busy else contextlib.nullcontext()

    def flush(self, needs_batch: bool = False) -> Leased:
        """The step as it is. Without events, it has a batch only if `needs_batch`."""
        events, progress, recipe = self._events, list(self._progress.values()), self._settings.recipe
        self._events, self._progress, self._deadline = [], {}, math.inf
        self._leases.note_read(progress)
        if events:
            return recipe.step(events, progress, events[:1] if self.is_padded else [])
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
            self._sync.held_back = self._held_back() if len(self._events) < self._size else 0
        except BaseException as error:
            # Also SystemExit from `decode` on the helper's thread, after which events are missing.
            self._error = error
            if not isinstance(error, Exception) and threading.current_thread() is threading.main_thread():
                raise

    def _fill(self) -> None:
        batch_size, least = self._settings.recipe.batch_size, self._settings.min_batch_size
        while (count := len(self._events) + len(self._short.events)) < self._size:
            if len(self._progress) >= 2 * PARTITIONS_MAX:
                # The offsets of a step must fit into one request.
                self._deadline = 0.0
                return
            # Offsets are known only between reads, so a read must not pass a point at which the step may end.
            events, moved = self._read(self._size - count if least == 1 else batch_size - count % batch_size)
            if not moved:
                return
            if self.is_padded and not self.model:
                self.model = copy.deepcopy(events[:1])
            deadline = min(self._short.deadline, time.monotonic() + self._settings.max_wait)
            read = _Short(self._short.events + events, {**self._short.positions, **moved}, deadline)
            if 0 < (count + len(events)) % batch_size < least:
                self._short = read
                continue
            numbered = {self._numbers[name]: at for name, at in read.positions.items()}
            progress = {number: self._record(number, at) for number, at in numbered.items()}
            events, progress, short = self._events + read.events, {**self._progress, **progress}, _Short([], {})
            # One statement, so that a signal handler's exception does not part events from their progress.
            self._events, self._progress, self._short = events, progress, short
            self._positions.update(read.positions)
            self._deadline = min(self._deadline, deadline)

    def _held_back(self) -> int:
        short = sum(at.offset - self._positions[name].offset for name, at in self._short.positions.items())
        return short + (self._guarded.checked.unfinished() if self._guarded.checked else 0)

    def _read(self, wanted: int) -> tuple[list[Any], dict[str, Position]]:
        """Returns events, and the positions that have advanced or got their first fingerprint."""

        def position(name: str) -> Position:
            return self._short.positions.get(name) or self._positions.get(name, Position(-1))

        events, offsets = self._guarded.reader.read(wanted)
        advanced = {name: offset for name, offset in offsets.items() if offset != position(name).offset}
        wrong = {name: at for name, at in advanced.items() if name not in self._assigned or at < position(name).offset}
        if wrong or len(events) > wanted or (events and not advanced):
            raise RuntimeError(
                f"read({wanted}) of {self._settings.source.identity} returned {len(events)} events and the offsets "
                f"{wrong or advanced}: return at most that many, with the offsets after them, of assigned partitions"
            )
        fingerprints = self._guarded.checked.take_fingerprints() if self._guarded.checked else {}
        if self._view is not None and self._view.keeps_fingerprints:
            advanced = {**{name: position(name).offset for name in fingerprints}, **advanced}
        return events, {name: Position(offset, fingerprints.get(name)) for name, offset in advanced.items()}

    def _record(self, number: int, position: Position, is_released: bool = False) -> Progress:
        is_kept = position.fingerprint is not None and self._view is not None and self._view.keeps_fingerprints
        progress: Any = (number, position.offset, is_released, position.fingerprint)
        return progress if is_kept else progress[:3]

    def _finish_releases(self) -> None:
        with self._guarded.lock:
            ticked = self._releasing - self._leases.held
        if ticked:
            if (step := step_of(self.worker)).resident is None:
                step.drain()
            with self._guarded.lock:
                self._releasing -= ticked
                self._sync.renew()

    def _follow_job(self) -> None:
        if self._sync.error is not None:
            raise self._sync.error
        if (taken := self._sync.take(self._view)) is None:
            return
        view, updates = taken
        self._held = {number: held for number, held in {**self._held, **updates}.items() if held is not None}
        self._view, numbers, positions, assigned, has_moved = view, {}, {}, set(), False
        for held in list(self._held.values()):
            if held.number in self._releasing:
                continue
            is_known = self._numbers.get(held.name) == held.number
            position = self._positions[held.name] if is_known else Position(-1)
            # The job's offset is ahead for a partition that is new here, and after a seek.
            if position.offset < held.committed:
                position, has_moved = Position(held.committed, held.fingerprint), True
            if held.is_surplus and len(self._progress) < PARTITIONS_MAX:
                self._release(held.number, position)
                continue
            if self._is_settled(held, position, view):
                del self._held[held.number]
                continue
            numbers[held.name], positions[held.name] = held.number, position
            if held.number in view.missing:
                self._retire(held, position.offset, view)
                continue
            self._watch(held, position.offset, view)
            # Until a request has reported a partition, the job may not have its first offset.
            if view.end(held.name) is not None or (is_known and held.name in self._assigned):
                assigned.add(held.name)
        if has_moved or assigned != self._assigned:
            self._short = _Short([], {})
            self._guarded.resume({name: at for name, at in positions.items() if name in assigned})
        self._numbers, self._positions, self._assigned = numbers, positions, assigned
        self._faults.keep_only(numbers)

    def _is_settled(self, held: Stored, position: Position, view: View) -> bool:
        """Whether the job has all that this worker knows of a partition, and the source has no more."""
        if held.is_surplus or position != (held.committed, held.fingerprint) or position.offset < held.end:
            return False
        checked = self._guarded.checked
        return view.keeps_fingerprints and checked is not None and checked.is_settled(held.name, position)

    def _release(self, number: int, position: Position) -> None:
        self._releasing.add(number)
        self._leases.held.add(number)
        self._progress[number], self._deadline = self._record(number, position, True), 0.0

    def _watch(self, held: Stored, offset: int, view: View) -> None:
        """Raises if a partition stays unavailable, or shorter than it was."""
        source, end = self._settings.source.identity, view.end(held.name)
        if held.name in view.unavailable:
            if self._faults.note(held.name, "it has no leader that answers") >= sources.FAULT_SECONDS:
                raise Unavailable(f"partition {held.name} of {source} has no leader that answers: check the brokers")
        # A custom source's ends may be estimates, and an older cluster could never lower the end.
        elif end is not None and end < held.end and self._guarded.checked and view.keeps_fingerprints:
            problem = f"it ends at offset {end}, although it had events up to offset {held.end}"
            if self._faults.note(held.name, problem) >= LATE_SECONDS:
                problem += ", so it was truncated. Restore it"
                raise failure(source, held.name, offset, problem, min(offset, end))
        elif end is not None:
            self._faults.clear(held.name)

    def _retire(self, held: Stored, offset: int, view: View) -> None:
        """Has the job forget a missing partition that was trained. Raises if another one stays missing."""
        if offset < held.end:
            if self._faults.note(held.name, "it has untrained events, but this host does not see it") >= LATE_SECONDS:
                problem = f"the partition was deleted, although it had events up to offset {held.end}. Restore it"
                raise failure(self._settings.source.identity, held.name, offset, problem, "end")
        # The job would refuse a later commit's progress for a partition that it has forgotten.
        elif offset == held.committed and not self._has_uncommitted(held.number):
            can_return = held.fingerprint is not None or not offset
            if can_return or self._faults.note(held.name) >= FORGET_SECONDS:
                view.gone.append(held.number)

    def _has_uncommitted(self, number: int) -> bool:
        """That may be progress which a seek has overtaken, or only a fingerprint."""
        return number in self._progress or number in self._leases.uncommitted
