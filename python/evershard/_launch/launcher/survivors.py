"""Ends a launcher whose rank cannot die, as after a fault of a GPU's driver.

torchrun would wait for that rank for ever, or start another one on its GPU, while the host keeps its seat.
"""

from __future__ import annotations

import contextlib
import os
import signal
import threading
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import NamedTuple, NoReturn

from torch.distributed.elastic.agent.server.api import WorkerGroup

from evershard._step.threads import Thread

#: How long a process may take to die: without using the CPU, and at all. Freeing much memory can take minutes.
_IDLE_SECONDS = 30.0
_BUSY_SECONDS = 600.0
#: What torchrun gives a rank to upload its state.
_UPLOAD_SECONDS = 30.0
_WATCH_SECONDS = 1.0
_POLL_SECONDS = 0.01
#: The kernel's flag for a thread that has begun to exit.
_PF_EXITING = 0x4


class _Stat(NamedTuple):
    """Of a process or a thread."""

    is_zombie: bool
    #: Whether it is exiting, or has SIGKILL pending. The kernel also sets that for any other fatal signal.
    is_doomed: bool
    parent: int
    cpu_ticks: int


class _Dying(NamedTuple):
    since: float
    idle_since: float
    cpu_ticks: int


class Survivors:
    """A thread watches the ranks, because torchrun's own may be waiting for one.

    Args:
        give_up: frees the seat, given the process that has survived.
    """

    def __init__(self, workers: WorkerGroup, give_up: Callable[[int], None]):
        self._workers = workers
        self._give_up = give_up
        #: The ranks and the processes below them, such as the child of `restart_here`, which outlives its parent.
        self._family: set[int] = set()
        self._dying: dict[int, _Dying] = {}
        self._lock = threading.Lock()
        self._stopped = threading.Event()
        self._thread = Thread("evershard-survivors", self._watch, self._stopped.set)
        self._thread.start()

    def await_end(self) -> None:
        """Precedes a round: returns once the processes that the last one has killed are gone."""
        while True:
            with self._lock:
                self._check({*self._family, *self._ranks()})
                if not self._dying:
                    self._family = set()
                    return
            time.sleep(_POLL_SECONDS)

    def close(self) -> None:
        self._stopped.set()
        self._thread.finish()

    def _watch(self) -> None:
        while not self._stopped.wait(_WATCH_SECONDS):
            with self._lock:
                ranks = self._ranks()
                self._family = _with_descendants([*self._family, *ranks])
                # A stuck helper process does not count while the ranks train.
                self._check({*ranks, *self._dying})

    def _ranks(self) -> list[int]:
        """Those that torchrun has not collected yet."""
        stats = {worker.id: _read(f"/proc/{worker.id}") for worker in self._workers.workers}
        return [pid for pid, stat in stats.items() if stat is not None and stat.parent == os.getpid()]

    def _check(self, pids: Iterable[int]) -> None:
        now = time.monotonic()
        earlier = self._dying
        self._dying = {}
        for pid in filter(_is_dying, pids):
            if (stat := _read(f"/proc/{pid}")) is None:
                continue
            known = earlier.get(pid, _Dying(now, now, stat.cpu_ticks))
            if known.cpu_ticks != stat.cpu_ticks:
                known = _Dying(known.since, now, stat.cpu_ticks)
            if now - known.idle_since > _IDLE_SECONDS or now - known.since > _BUSY_SECONDS:
                self._end(pid)
            self._dying[pid] = known

    def _end(self, survivor: int) -> NoReturn:
        """The other ranks may still have to upload the state."""
        try:
            self._signal(signal.SIGTERM)
            deadline = time.monotonic() + _UPLOAD_SECONDS
            while any(map(_is_running, self._ranks())) and time.monotonic() < deadline:
                time.sleep(_POLL_SECONDS)
            self._signal(signal.SIGKILL)
            self._give_up(survivor)
        finally:
            os._exit(1)

    def _signal(self, number: int) -> None:
        for pid in self._ranks():
            with contextlib.suppress(OSError):
                (os.killpg if os.getpgid(pid) == pid else os.kill)(pid, number)


def _read(directory: str | Path) -> _Stat | None:
    """None if it is gone. proc(5) describes the fields."""
    try:
        fields = Path(directory, "stat").read_bytes().rpartition(b")")[2].split()
        is_doomed = int(fields[6]) & _PF_EXITING or int(fields[28]) >> (signal.SIGKILL - 1) & 1
        return _Stat(fields[0] in b"ZX", bool(is_doomed), int(fields[1]), int(fields[11]) + int(fields[12]))
    except (OSError, IndexError):
        return None


def _live_threads(pid: int) -> Iterable[_Stat]:
    with contextlib.suppress(OSError):
        for thread in Path(f"/proc/{pid}/task").iterdir():
            if (stat := _read(thread)) is not None and not stat.is_zombie:
                yield stat


def _is_running(pid: int) -> bool:
    return any(not thread.is_doomed for thread in _live_threads(pid))


def _is_dying(pid: int) -> bool:
    return not _is_running(pid) and any(_live_threads(pid))


def _with_descendants(pids: Iterable[int]) -> set[int]:
    """Leaves out those that are gone."""
    found = set()
    waiting = list(pids)
    while waiting:
        if (pid := waiting.pop()) not in found:
            with contextlib.suppress(OSError):
                waiting += map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split())
                found.add(pid)
    return found
