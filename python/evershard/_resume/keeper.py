"""Moves the local state from this host's copies to the cluster: for a checkpoint, and when the worker stops."""

from __future__ import annotations

import atexit
import math
import os
import signal
import threading
import time
import warnings
from typing import Any

from evershard._resume.copies import Copies
from evershard._resume.store import Store
from evershard.errors import AlreadyClosed, EvershardError, Fenced, JobAborted, UnknownJob

#: The worker can change nothing any more.
_ENDED = (Fenced, JobAborted, UnknownJob, AlreadyClosed)
_POLL_SECONDS, _RETRY_SECONDS = 0.05, 1.0
#: A low estimate, for how long to wait for another rank's upload.
_UPLOAD_BYTES_PER_SECOND = 20e6

_open: list[Keeper] = []


class Keeper:
    """Refers to neither the worker nor the user's objects, so that its thread does not keep them alive.

    Args:
        runs: the current run and the one that it continues.
        turn: 0 for the rank that uploads. The others do so only if that has not happened in time.
        is_writer: whether this process owns the host's copies.
    """

    def __init__(self, store: Store, copies: Copies, runs: tuple[str, str], turn: int, is_writer: bool):
        self._store, self._copies, self.runs, self._turn, self._is_writer = store, copies, runs, turn, is_writer
        self._pid = os.getpid()
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._serve_checkpoints, name="evershard-state", daemon=True)
        if not turn:
            self._thread.start()
        _open.append(self)
        # The last handler registered runs first: before the servers of an `es.local` are stopped.
        atexit.unregister(_close_all)
        atexit.register(_close_all)
        if threading.current_thread() is threading.main_thread() and signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
            signal.signal(signal.SIGTERM, _terminate)

    def save(self) -> None:
        """Returns when the cluster has the state of the job's clock, and that of a tick that may still complete."""
        began = time.monotonic()
        while True:
            clock, record = self._store.read()
            copies = self._copies.list()
            wanted = [(record.run_of(at) or "", at) for at in (clock, clock + 1) if at and not record.find(at)]
            wanted = [label for label in wanted if label in copies]
            if not wanted:
                return
            size = max(_size_of(copies[label]) for label in wanted)
            if time.monotonic() - began >= math.log2(1 + self._turn) * (1 + size / _UPLOAD_BYTES_PER_SECOND):
                break
            time.sleep(_POLL_SECONDS)
        for run, at in wanted:
            self._upload(run, at)

    def close(self, is_saved: bool = False) -> None:
        """Saves the state unless that was done, and deletes the copies. They stay if the cluster lacks the state."""
        if self._pid != os.getpid() or self._stopped.is_set():
            return
        try:
            if not is_saved:
                self.save()
            if self._is_writer:
                self._copies.remove(self.runs)
        except _ENDED:
            pass
        except (EvershardError, OSError) as error:
            warnings.warn(
                f"the local state stays only on this host, because it was not uploaded: {error}", stacklevel=2
            )
        finally:
            self.stop()

    def stop(self) -> None:
        """Ends the thread, and leaves the copies."""
        if self._pid != os.getpid() or self._stopped.is_set():
            return
        self._stopped.set()
        self._store.handle.stop()
        if self._thread.is_alive() and self._thread is not threading.current_thread():
            self._thread.join()
        self._store.close()
        _open.remove(self)
        is_main = threading.current_thread() is threading.main_thread()
        if not _open and is_main and signal.getsignal(signal.SIGTERM) is _terminate:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)

    def _upload(self, run: str, clock: int) -> None:
        data = self._copies.read(run, clock)
        if data is not None:
            self._store.upload(run, clock, data)

    def _serve_checkpoints(self) -> None:
        while not self._stopped.is_set():
            try:
                if self._store.handle.wait_until_wanted(self._store.rank):
                    clock, record = self._store.read()
                    self._upload(record.run_of(clock) or "", clock)
                    self._stopped.wait(_POLL_SECONDS)
            except _ENDED:
                return
            except (EvershardError, OSError) as error:
                if not self._stopped.is_set():
                    warnings.warn(f"checkpoints cannot get the job's local state: {error}", stacklevel=1)
                self._stopped.wait(_RETRY_SECONDS)


def _size_of(path: Any) -> int:
    try:
        return int(path.stat().st_size)
    except FileNotFoundError:
        return 0


def _close_all() -> None:
    for keeper in list(_open):
        keeper.close()


def _terminate(number: int, frame: Any) -> None:
    """Saves the state, and then dies of the signal as it would have without this handler."""
    signal.signal(number, signal.SIG_IGN)
    try:
        _close_all()
    finally:
        signal.signal(number, signal.SIG_DFL)
        os.kill(os.getpid(), number)
