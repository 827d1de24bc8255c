"""The background threads of a loop over a stream. None of them waits for the worker."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import TYPE_CHECKING, NamedTuple

from evershard._data.stream.source import CheckedReader, Stored, StreamReader, log
from evershard._step.threads import Thread
from evershard.errors import InvalidArgument

if TYPE_CHECKING:
    from evershard._evershard import StreamHandle

SYNC_SECONDS = 1.0
#: For how long the source or the cluster may be unreachable: at the start of a loop, and later.
START_SECONDS, OUTAGE_SECONDS = 10.0, 300.0
#: The process cannot exit during a poll.
POLL_SECONDS = 1.0
#: The cluster's limit. It cannot check a listing that exceeds the size of a request.
PARTITIONS_MAX = 16_384


class View(NamedTuple):
    """One reply of the job."""

    #: The value of `Sync.round` when its request was sent.
    round: int
    held: list[Stored]
    #: By name: the ends that the request reported, and the partitions for which the source could give none.
    ends: Mapping[str, int]
    unavailable: Collection[str]
    #: Numbers of the partitions that the source has stopped listing.
    missing: Collection[int]
    #: The loop adds those of `missing` that it has finished, and the next request asks the job to forget them.
    gone: list[int]
    #: False below cluster version 9.
    keeps_fingerprints: bool


class _Watcher:
    def __init__(self, name: str):
        #: Why the thread has ended.
        self.error: Exception | None = None
        self._is_stopped = False
        self._wake = threading.Event()
        self._thread = Thread(name, self._run, self.stop)

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        """The thread ends after its current call."""
        self._is_stopped = True
        self._wake.set()

    def _run(self) -> None:
        raise NotImplementedError


class Sync(_Watcher):
    """Reports the source's partitions to the job, and keeps the latest reply. Calls `close` once it is stopped."""

    def __init__(
        self, handle: StreamHandle, fingerprint: int, clock: int, reader: StreamReader, close: Callable[[], None]
    ):
        super().__init__("evershard-stream-sync")
        self.view: View | None = None
        self.round = 0
        #: The job grants nothing to a worker whose clock is behind, because it may repeat its predecessor's step.
        self.clock = clock
        #: The lag that cannot be trained until more arrives. The job reports no stall for it.
        self.held_back = 0
        self._handle, self._fingerprint, self._reader, self._close = handle, fingerprint, reader, close
        self._checked = reader if isinstance(reader, CheckedReader) else None
        self._removals = 0
        #: The names that may be reported while `_removals` holds, each with the forgotten partition that it continues.
        self._admitted: dict[str, Stored | None] = {}

    def renew(self) -> None:
        """Outdates the replies to all requests so far, and sends another."""
        self.round += 1
        self._wake.set()

    def _run(self) -> None:
        try:
            self._repeat()
        except Exception as error:
            self.error = error
        while not self._is_stopped:
            self._wake.wait()
            self._wake.clear()
        self._close()

    def _repeat(self) -> None:
        failing_since, retried = None, OSError if self._checked else (ConnectionError, TimeoutError)
        while not self._is_stopped:
            began, cpu, is_first = time.monotonic(), time.thread_time(), self.view is None
            try:
                self._sync()
                failing_since = None
            except retried as error:
                is_new, failing_since = failing_since is None, failing_since or began
                if time.monotonic() - failing_since >= (START_SECONDS if self.view is None else OUTAGE_SECONDS):
                    raise
                if is_new and not self._is_stopped:
                    log.warning("the stream retries after an error: %s", error)
            # Thousands of partitions must not take more than a twentieth of the interpreter's time. Only the first
            # listing opens every file.
            self._wake.wait(max(SYNC_SECONDS, 0 if is_first else 20 * (time.thread_time() - cpu)))
            self._wake.clear()

    def _sync(self) -> None:
        """A name that may be new is first compared with all of the job's partitions, and reported in a second round."""
        surveys = 0
        while not self._is_stopped:
            listing, view = self._reader.partitions(), self.view
            if len(listing) > PARTITIONS_MAX:
                raise InvalidArgument(
                    f"a stream has at most {PARTITIONS_MAX} partitions, and its source lists {len(listing)}: remove "
                    "those that were trained, or use fewer and larger ones"
                )
            unavailable = set(self._checked.unavailable if self._checked else ())
            # A partition that is new in the reply may be younger than the listing.
            missing = {held.number for held in view.held if held.name not in listing} if view else set()
            gone = list(missing.intersection(view.gone)) if view else []
            admitted = self._admitted = {name: former for name, former in self._admitted.items() if name in listing}
            # The job takes first offsets only from its first request, so those cannot wait.
            new = {name for name, (first, _) in listing.items() if not first and name not in admitted} - unavailable
            new = new if view is None or view.keeps_fingerprints else set()
            seen = [(name, *ends) for name, ends in listing.items() if name not in new and name not in unavailable]
            returned = [former.number for former in admitted.values() if former is not None]
            round, removals = self.round, self._removals
            if self._is_stopped:
                return
            report = (seen, gone, sorted(unavailable), returned, bool(new))
            self._removals, held, keeps_fingerprints, current, forgotten = self._handle.sync(
                self._fingerprint, self.clock, removals, *report, self.held_back
            )
            if self._removals != removals:
                self._admitted = {}
            if new:
                names = [name for name in listing if name in new]
                self._admit(names, list(map(Stored._make, current)), list(map(Stored._make, forgotten)))
                surveys += 1
            ends = {name: end for name, _, end in seen}
            self.view = View(round, list(map(Stored._make, held)), ends, unavailable, missing, [], keeps_fingerprints)
            if self._removals == removals and (not new or surveys > 1):
                return

    def _admit(self, names: list[str], current: list[Stored], forgotten: list[Stored]) -> None:
        self._admitted = dict.fromkeys(stored.name for stored in current)
        names = [name for name in names if name not in self._admitted]
        found = self._checked.recognize(names, current, forgotten) if self._checked and names else dict.fromkeys(names)
        self._admitted.update(found)
        unchecked = {stored.name: stored for stored in forgotten if stored.fingerprint is None}
        for name, former in found.items():
            if former is not None:
                log.warning("the stream's partition %s is back, and continues at offset %d", name, former.committed)
            elif name in unchecked:
                message = "the stream's partition %s was trained up to offset %d and deleted. Its name is back, at 0"
                log.warning(message, name, unchecked[name].committed)


class Helper(_Watcher):
    """Makes a call while the loop's thread waits for something else."""

    def __init__(self) -> None:
        super().__init__("evershard-stream-read")
        self._calls: list[Callable[[], None]] = []
        self._busy = threading.Lock()

    @contextlib.contextmanager
    def running(self, call: Callable[[], None]) -> Iterator[None]:
        """When the block has ended, the call is over or will not be made."""
        if self._thread.ident is None:
            self.start()
        self._calls.append(call)
        self._wake.set()
        try:
            yield
        finally:
            with self._busy:
                self._calls.clear()

    def _run(self) -> None:
        while not self._is_stopped:
            self._wake.wait()
            self._wake.clear()
            with self._busy:
                if self._calls:
                    self._calls.pop()()


class Demand(_Watcher):
    """Finds out whether another worker or a checkpoint waits for this worker's tick."""

    def __init__(self, handle: StreamHandle):
        super().__init__("evershard-stream-demand")
        self._handle = handle
        self._asked: int | None = None
        self._demanded: int | None = None
        self._answered = threading.Event()

    def wait(self, clock: int, seconds: float) -> bool:
        """Whether the tick at `clock` is waited for. Returns as soon as it is, and otherwise after `seconds`."""
        self._answered.clear()
        if self.error is None and self._demanded != clock:
            self._asked = clock
            self._wake.set()
            if self._thread.ident is None:
                self.start()
            self._answered.wait(seconds)
        if self.error is not None:
            raise self.error
        return self._demanded == clock

    def _run(self) -> None:
        while not self._is_stopped:
            self._wake.wait()
            self._wake.clear()
            clock = self._asked
            if clock is None or clock == self._demanded or self._is_stopped:
                continue
            try:
                if self._handle.await_demand(clock, POLL_SECONDS):
                    self._demanded = clock
                    self._answered.set()
            except (ConnectionError, TimeoutError):
                # `Sync` decides when an outage has lasted too long.
                continue
            except Exception as error:
                self.error = error
                self._answered.set()
                return
