"""Moves the local state from this host's copies to the cluster: on request, and when the worker stops or is fenced."""

from __future__ import annotations

import contextlib
import math
import os
import threading
import time
import warnings
from collections.abc import Iterator

from evershard._local_state import sigterm
from evershard._local_state.copies import Copies
from evershard._local_state.mirror import Mirror
from evershard._local_state.rescue import Rescue
from evershard._local_state.store import Store
from evershard._step import residents
from evershard._step.rates import Rates
from evershard._step.threads import AtExit, Thread
from evershard.errors import AlreadyClosed, EvershardError, Fenced, JobAborted, LocalStateLost, StateWarning, UnknownJob

#: The worker can change nothing any more.
_ENDED = (Fenced, JobAborted, UnknownJob, AlreadyClosed)
_POLL_SECONDS, _RETRY_SECONDS = 0.05, 1.0
#: A tick in flight usually ends within this time, which saves the upload of the clock before it.
_TICK_SECONDS = 0.2
#: How long the second rank waits for the first one's upload to begin, usually and after `hurry`.
_BEGIN_SECONDS, _HURRIED_SECONDS = 1.0, 0.05
#: A low estimate, for how long to wait for an upload that has begun.
_UPLOAD_BYTES_PER_SECOND = 20e6
_ATTEMPTS = 4
#: How long the first rank may take to answer a request for a small state.
_REQUEST_SECONDS = 10.0


class Keeper:
    """Refers to neither the worker nor the user's objects, so that its thread does not keep them alive.

    Args:
        runs: the current run and the one that it continues.
        turn: 0 for the rank that uploads. The others do so only if that has not happened in time.
        is_writer: whether this process owns the host's copies.
        rates: those of the worker, which a checkpoint's definitions must have.
        mirror: that of the rank that uploads. The thread maintains it.
    """

    def __init__(
        self,
        store: Store,
        copies: Copies,
        runs: tuple[str, str],
        turn: int,
        is_writer: bool,
        rates: Rates,
        mirror: Mirror | None,
    ):
        self._rates, self.mirror = rates, mirror
        self._store, self._copies, self.runs, self._turn, self._is_writer = store, copies, runs, turn, is_writer
        self._signal_store = store.another()
        self._rescue = Rescue(copies)
        self._pid = os.getpid()
        self._stopped = threading.Event()
        self._is_saving = False
        self._begin_seconds = _BEGIN_SECONDS
        #: Spares a fenced worker's two threads the same upload. Signals and the watchdog do not take it.
        self._one_save = threading.RLock()
        self._checked_clock: int | None = None
        #: Whether a restart may need this host's partial copy, which it cannot upload.
        self._keeps_copies = False
        self._thread = Thread("evershard-state", self._serve_checkpoints, self.stop)
        if not turn:
            self._thread.start()
        sigterm.register(self, owns_loop=store.attached is not None)
        self._at_exit = AtExit(self.close)

    def save(self, ahead: float = math.inf) -> None:
        """Returns when the cluster has the state of the job's clock, and of `ahead` ticks that may still complete."""
        self._is_saving = True
        try:
            with self._one_save:
                self._save(self._store, ahead)
        finally:
            self._is_saving = False

    def store_next(self, clock: int) -> None:
        """Uploads the copy of a clock that the job is about to reach. That of its present clock stays."""
        run = self.runs[0]
        # The copy is not replaced before that commit has ended.
        view = self._copies.view(run, clock)
        if view is None or not self._store.upload_next(run, clock, view):
            self._require_unfenced()
            raise LocalStateLost(f"the local state of clock {clock} was not stored: start the run again")

    def index(self) -> None:
        """Follows a commit whose state was uploaded before it."""
        self._store.index(*self._store.read())

    def await_first_host(self) -> None:
        """For a rank that leaves in order. If it has a partial copy, it has the first rank upload the whole state."""
        for (_, clock), size in self._wanted(self._store, 0, is_partial=True).items():
            self._store.request_upload(clock)
            self._store.await_upload(clock, _REQUEST_SECONDS + size / _UPLOAD_BYTES_PER_SECOND)

    def hurry(self) -> None:
        """For a rank that probably stops alone."""
        self._begin_seconds = _HURRIED_SECONDS

    def close(self, is_saved: bool = False, ahead: float = math.inf) -> None:
        """Saves the state unless that was done, and deletes the copies. They stay if the cluster lacks the state."""
        if self._pid != os.getpid() or self._stopped.is_set():
            return
        try:
            with _reporting():
                if not is_saved:
                    with self._rescuing():
                        self._save_despite_handlers(ahead)
                    self._require_unfenced()
                self._remove_copies()
        finally:
            self.stop()

    def stop(self) -> None:
        """Ends the thread, and leaves the copies."""
        if self._pid != os.getpid() or self._stopped.is_set():
            return
        self._stopped.set()
        self._at_exit.cancel()
        if self.mirror is not None:
            self.mirror.close()
        self._store.handle.stop()
        self._thread.finish()
        self._copies.sealer.close()
        sigterm.unregister(self)
        self._store.close()
        self._signal_store.close()

    def read_copy(self, run: str, clock: int) -> bytes | None:
        return self._copies.read(run, clock)

    def save_before_death(self) -> None:
        residents.commit_before_death()
        self._copies.sealer.halt()
        if not self._stopped.is_set():
            with _reporting():
                with self._rescuing():
                    self._save(self._signal_store, math.inf)
                self._require_unfenced()
                self._remove_copies()

    def save_before_restart(self, can_upload: bool) -> None:
        """The copies stay, because the main thread may still end a step."""
        if can_upload:
            residents.commit_before_death()
        self._copies.sealer.halt()
        if self._stopped.is_set():
            return
        if can_upload:
            with _reporting(), self._rescuing():
                self._save(self._signal_store, math.inf)
        else:
            self._rescue.write(self.runs)

    def save_if_stuck(self) -> None:
        # The worker reports errors when it stops.
        with contextlib.suppress(EvershardError, OSError):
            earlier, self._checked_clock = self._checked_clock, self._signal_store.read()[0]
            if earlier == self._checked_clock and not self._is_saving:
                self._save(self._signal_store, math.inf)

    @contextlib.contextmanager
    def _rescuing(self) -> Iterator[None]:
        """For the last upload of this process."""
        try:
            with self._rescue.unless_prompt(self.runs):
                yield
        except EvershardError as error:
            if not isinstance(error, _ENDED):
                self._rescue.write(self.runs)
            raise

    def _save_despite_handlers(self, ahead: float) -> None:
        """A DataLoader's signal handler raises RuntimeError wherever the main thread is when its workers die."""
        for _ in range(_ATTEMPTS - 1):
            with contextlib.suppress(RuntimeError):
                self._copies.sealer.close()
                return self.save(ahead)
        self._copies.sealer.halt()
        self.save(ahead)

    def _save(self, store: Store, ahead: float) -> None:
        wanted = self._await_turn(store, ahead)
        for at, label in enumerate(sorted(wanted, key=lambda label: label[1])):
            if not at or label in self._wanted(store, ahead):
                self._upload(store, *label)
        clock, record = store.read()
        if len(wanted) > 1:
            # The tick in flight may have ended since the last upload.
            store.index(clock, record)
        run = record.run_of(clock) or ""
        if self._wanted(store, ahead, is_partial=True):
            # The launcher would end the first rank in its upload if this one exited.
            store.await_upload(clock, self._begin_seconds)
        self._keeps_copies = bool(self._wanted(store, ahead, is_partial=True))
        is_needed = clock == self._copies.last_clock and not record.find(clock)
        is_needed = is_needed and (run, clock) not in self._copies.list(is_partial=True)
        if is_needed and self._copies.read(run, clock) is None and not self._upload(store, run, clock):
            raise LocalStateLost(
                f"this host's copy of the local state of clock {clock} was overwritten, and the cluster lacks it: save "
                "the objects yourself, and restart with if_lost='continue'"
            )

    def _await_turn(self, store: Store, ahead: float) -> dict[tuple[str, int], int]:
        """Waits while an earlier rank may still begin its upload, or while one arrives. Returns what is wanted then."""
        patience = math.log2(1 + self._turn)
        began = active = time.monotonic()
        while wanted := self._wanted(store, ahead):
            if self._turn and store.is_receiving():
                active = time.monotonic()
            longest = _BEGIN_SECONDS + max(wanted.values()) / _UPLOAD_BYTES_PER_SECOND
            deadline = min(active + patience * self._begin_seconds, began + patience * longest)
            if time.monotonic() >= deadline + _TICK_SECONDS * (len(wanted) > 1):
                break
            time.sleep(_POLL_SECONDS)
        return wanted

    def _wanted(self, store: Store, ahead: float, is_partial: bool = False) -> dict[tuple[str, int], int]:
        """The sizes of the copies that a restart may need and the cluster lacks, by run and clock."""
        if is_partial and not self._copies.list(is_partial=True):
            return {}
        clock, record = store.read()
        return {
            (run, at): size
            for (run, at), size in self._copies.list(is_partial=is_partial).items()
            if clock <= at <= clock + ahead and run == record.run_of(at) and not record.find(at)
        }

    def _upload(self, store: Store, run: str, clock: int) -> bool:
        return store.upload(run, clock, lambda: self._copies.read(run, clock))

    def _require_unfenced(self) -> None:
        """A successor on this host may be using the copies."""
        self._store.handle.get(self._store.rank)

    def _remove_copies(self) -> None:
        if self._is_writer and not self._keeps_copies:
            self._copies.remove(self.runs)

    def _maintain_mirror(self) -> None:
        for task in () if self.mirror is None else (self.mirror.replenish, self.mirror.upload_if_due):
            # The next round repeats it, and the next tick raises an error that lasts.
            with contextlib.suppress(EvershardError, OSError):
                if not self._stopped.is_set() and not self._is_saving:
                    task()

    def _serve_checkpoints(self) -> None:
        while not self._stopped.is_set():
            try:
                if self._store.handle.wait_until_wanted(self._store.rank):
                    self._rates.write()
                    clock, record = self._store.read()
                    self._upload(self._store, record.run_of(clock) or "", clock)
                    if self.mirror is not None:
                        self.mirror.note_upload()
                    self._stopped.wait(_POLL_SECONDS)
                else:
                    self._maintain_mirror()
            except Fenced:
                # A successor may be waiting, and the training thread notices nothing until its next push.
                with contextlib.suppress(EvershardError, OSError):
                    if not self._stopped.is_set():
                        self.save(ahead=0)
                return
            except _ENDED:
                return
            except (EvershardError, OSError) as error:
                if not self._stopped.is_set():
                    warnings.warn(f"checkpoints cannot get the job's local state: {error}", StateWarning, stacklevel=1)
                self._stopped.wait(_RETRY_SECONDS)


@contextlib.contextmanager
def _reporting() -> Iterator[None]:
    try:
        yield
    except _ENDED:
        pass
    except (EvershardError, OSError) as error:
        warnings.warn(
            f"the local state stays only on this host, because it was not uploaded: {error}", StateWarning, stacklevel=1
        )
