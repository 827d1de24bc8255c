"""The background threads of a loop over a stream. None of them waits for the worker."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import TYPE_CHECKING, NamedTuple

from evershard._data.stream.ledger import Ledger, Reply
from evershard._data.stream.source import CheckedReader, Stored, StreamReader, log
from evershard._step.threads import Thread
from evershard.errors import StreamError

if TYPE_CHECKING:
    from evershard._evershard import StreamHandle

SYNC_SECONDS = 1.0
#: Between the syncs of a large stream. Two must fit into the time for which a partition may be late.
PAUSE_SECONDS_MAX = 20.0
#: For how long the source or the cluster may be unreachable: at the start of a loop, and later.
START_SECONDS, OUTAGE_SECONDS = 10.0, 300.0
#: The process cannot exit during a poll.
POLL_SECONDS = 1.0
#: In one request.
PARTITIONS_MAX = 16_384


class View(NamedTuple):
    """The result of a sync."""

    #: The value of `Sync.round` when its request was sent.
    round: int
    #: By name: the first offsets and ends, and the partitions for which the source could give none.
    listing: Mapping[str, tuple[int, int]]
    unavailable: Collection[str]
    #: Numbers of the partitions that the source has stopped listing.
    missing: Collection[int]
    #: The loop adds those of `missing` that it has finished, and the next request asks the job to forget them.
    gone: list[int]
    #: As the job's reply says.
    keeps_fingerprints: bool

    def end(self, name: str) -> int | None:
        return self.listing[name][1] if name in self.listing and name not in self.unavailable else None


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
        self._ledger = Ledger()
        self._lock = threading.Lock()
        self._updates: dict[int, Stored | None] = {}

    def take(self, last: View | None) -> tuple[View, dict[int, Stored | None]] | None:
        """A current view after `last`, if there is one, with the updates since. See `Ledger.take_updates`."""
        with self._lock:
            if self.view is None or self.view is last or self.view.round != self.round:
                return None
            updates, self._updates = self._updates, {}
            return self.view, updates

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
        cost = 0.0
        while not self._is_stopped:
            began, cpu = time.monotonic(), time.thread_time()
            try:
                self._sync()
                failing_since = None
            except retried as error:
                is_new, failing_since = failing_since is None, failing_since or began
                if time.monotonic() - failing_since >= (START_SECONDS if self.view is None else OUTAGE_SECONDS):
                    raise
                if is_new and not self._is_stopped:
                    log.warning("the stream retries after an error: %s", error)
            # Thousands of partitions must not take more than a twentieth of a core. A single costly sync, such as the
            # first, does not count.
            before, cost = cost, time.thread_time() - cpu
            self._wake.wait(max(SYNC_SECONDS, min(20 * min(before, cost), PAUSE_SECONDS_MAX)))
            self._wake.clear()

    def _sync(self) -> None:
        """A name that may be new is first compared with all of the job's partitions, and reported in a second round."""
        ledger, checked = self._ledger, self._checked
        while not self._is_stopped:
            listing = self._reader.partitions()
            ledger.note_listing(listing, checked.unavailable if checked else (), checked.changed() if checked else None)
            # A partition that is new in a reply may be younger than the listing.
            round, removals, missing = self.round, ledger.removals, ledger.unlisted()
            gone = sorted(missing.intersection(self.view.gone)) if self.view else []
            # The job takes first offsets only from its first request, so those cannot wait.
            names = [name for name in ledger.unknown() if ledger.listing[name][0] or name in ledger.unavailable]
            first: dict[str, Stored | None] = dict.fromkeys(names + ledger.news())
            self._report(first, gone, removals)
            second = self._admit(ledger.unknown()) if ledger.removals == removals and ledger.is_complete else {}
            second.update((name, None) for name in ledger.news() if name not in first)
            if second:
                self._report(second, [], removals)
            if self._is_stopped:
                return
            updates = ledger.take_updates()
            with self._lock:
                self._updates.update(updates)
                self.view = View(round, ledger.listing, ledger.unavailable, missing, [], ledger.keeps_fingerprints)
            if ledger.removals == removals:
                return

    def _report(self, formers: dict[str, Stored | None], gone: list[int], removals: int) -> None:
        """Sends these partitions, each with the forgotten one that it continues, and brings the ledger up to date."""
        ledger = self._ledger
        # Additions make the job drop forgotten partitions, so those that return go first.
        names = sorted(formers, key=lambda name: formers[name] is None)
        may_shrink = not ledger.is_complete or bool(ledger.unlisted())
        while not self._is_stopped:
            page, names = names[:PARTITIONS_MAX], names[PARTITIONS_MAX:]
            reply = self._handle.sync(
                self._fingerprint,
                self.clock,
                removals,
                [(name, *ledger.listing[name]) for name in page if name not in ledger.unavailable],
                gone[:PARTITIONS_MAX],
                [name for name in page if name in ledger.unavailable],
                [former.number for name in page if (former := formers[name]) is not None],
                self.held_back,
                (ledger.token, len(ledger.listing), may_shrink, bool(names) and not ledger.token),
            )
            ledger.note_reply(Reply._make(reply))
            gone = gone[PARTITIONS_MAX:]
            if ledger.is_complete and not names and not gone:
                return

    def _admit(self, names: list[str]) -> dict[str, Stored | None]:
        if not names:
            return {}
        current, forgotten = list(self._ledger.open.values()), list(self._ledger.forgotten.values())
        found = self._checked.recognize(names, current, forgotten) if self._checked else dict.fromkeys(names)
        # Without a fingerprint, only its name and its length identify a partition.
        unchecked = {stored.name: stored for stored in forgotten if stored.fingerprint is None and stored.committed}
        for name in found:
            if (former := found[name] or unchecked.get(name)) is None:
                continue
            if former.fingerprint is None and (end := self._ledger.listing[name][1]) < former.committed:
                raise StreamError(
                    f"the stream's partition {name} was trained up to offset {former.committed} and deleted, and is "
                    f"back with an end of {end}: restore its events, or give new contents a new name",
                    name,
                    former.committed,
                )
            log.warning("the stream's partition %s is back, and continues at offset %d", name, former.committed)
            found[name] = former
        return found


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
