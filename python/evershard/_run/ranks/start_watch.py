"""Ends this process if another rank is lost during their start, so that the launcher starts all of them again.

A rank takes its lease only at its first loop, because that fences its predecessor. Until then a collective would wait
30 minutes for a lost host, and the host's replacement would wait as long for the ranks to meet again.
"""

from __future__ import annotations

import contextlib
import os
import socket
import sys
import threading
from collections.abc import Iterator

from evershard._run.ranks import processes
from evershard._run.ranks.links import Links, Loss
from evershard._step.threads import AtExit, Thread

_CHECK_SECONDS = 0.25
#: Lets the main thread raise an error by itself, which the script may handle.
GRACE_SECONDS = 1.25


class StartWatch:
    """A thread that watches `links`, and the answers that the main thread expects."""

    def __init__(self, links: Links, is_restart: bool):
        self.links = links
        self._is_restart = is_restart
        self._absent: list[Loss] = []
        self.is_active = True
        self._expected: tuple[float, str] | None = None
        self._stopped = threading.Event()
        self._alarm, self._waker = socket.socketpair()
        self._thread = Thread("evershard-start", self._run, self._halt)
        self._thread.start()
        self._at_exit = AtExit(lambda: self.end(getattr(sys, "last_value", None)))

    def expect(self, what: str, seconds: float | None = None) -> None:
        """The process ends unless this or `relax` is called again in time, by default within the lease."""
        seconds = seconds or self.links.seconds
        self._expected = (self.links.clock + seconds, f"{what} has not answered for {seconds:g} s")

    def relax(self) -> None:
        self._expected = None

    def report_absence(self, loss: Loss) -> None:
        """For a rank or store that was silent already when this rank arrived. That ends a first start.

        A restart waits on, because this loss may have caused it, and each further exit would use up a restart.
        """
        if loss not in self._absent:
            self._absent.append(loss)
            if self._is_restart:
                self._say(f"waits for a replacement, because {loss.reason}")
                processes.kill_stopped([loss.process])

    def stop(self) -> None:
        """Leaves the links open."""
        if self.is_active:
            self.is_active = False
            self._at_exit.cancel()
            self._halt()
            self._thread.finish()
            self._alarm.close()
            self._waker.close()

    def end(self, error: BaseException | None = None) -> None:
        """After an error the links stay open, so that the other ranks exit only if this process does."""
        self.stop()
        if error is None or (isinstance(error, SystemExit) and not error.code):
            self.links.say(is_done=True)
            self.links.close()

    def _halt(self) -> None:
        self._stopped.set()
        self._waker.send(b"\0")

    def _run(self) -> None:
        loss = None
        while loss is None and not self._stopped.is_set():
            self.links.wait(_CHECK_SECONDS, self._alarm.fileno())
            loss = self.links.find_loss()
            if loss is None and self._absent and not self._is_restart:
                loss = self._absent[0]
            expected = self._expected
            if loss is None and expected is not None and self.links.clock > expected[0]:
                loss = Loss(expected[1], (0, ""))
        if loss is None:
            return
        self.links.say(loss=loss)
        if self._stopped.wait(GRACE_SECONDS):
            return
        try:
            self._say(f"stops during its start, because {loss.reason}: start all ranks again")
            processes.kill_stopped([loss.process])
        finally:
            os._exit(1)

    def _say(self, text: str) -> None:
        with contextlib.suppress(OSError):
            os.write(2, f"rank {self.links.rank} on host {socket.gethostname()} {text}\n".encode())


_current: StartWatch | None = None


def begin(rank: int, size: int, seconds: float, is_restart: bool = False) -> StartWatch:
    """Replaces the watch of an earlier start."""
    global _current
    end()
    _current = StartWatch(Links(rank, size, seconds), is_restart)
    return _current


def active() -> StartWatch | None:
    return _current if _current is not None and _current.is_active else None


def end(error: BaseException | None = None) -> None:
    if _current is not None:
        _current.end(error)


def take_links() -> Links:
    """Stops the watch. The caller watches the links from now on."""
    global _current
    watch = _current
    assert watch is not None
    _current = None
    watch.stop()
    return watch.links


@contextlib.contextmanager
def ending_on_error() -> Iterator[None]:
    try:
        yield
    except BaseException as error:
        end(error)
        raise


def _forget() -> None:
    global _current
    _current = None


os.register_at_fork(after_in_child=_forget)
