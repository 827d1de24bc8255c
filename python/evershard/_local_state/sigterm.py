"""Uploads the local state on SIGTERM, on SIGHUP, and on SIGUSR1, by which Slurm can warn of a preemption.

Python runs a signal handler only between the main thread's bytecodes, so not inside a collective, and the handler for
a dead DataLoader worker raises inside it. A thread therefore does the upload. ``signal.set_wakeup_fd`` wakes it, and
the handler only keeps the main thread from training on. That thread may be stopped anywhere, so the upload must need
no lock and no connection that it uses.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import select
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable
from typing import Any, NoReturn, Protocol

from evershard._step.threads import Thread

_SIGNALS = (signal.SIGTERM, signal.SIGUSR1, signal.SIGHUP)
#: The handler sends its signal plus this, in case other code has taken the wakeup descriptor.
_TERMINATE = 128
#: Unlike ``signal.getsignal``, this sees the handlers of native code, such as that of ``faulthandler.register``.
_native_handler = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.c_int)(("PyOS_getsig", ctypes.pythonapi))
#: After a signal that the program handles itself: how often, and for how long, to check that it is not stuck.
_CHECK_SECONDS, _WATCH_SECONDS = 1.0, 300.0


class Saver(Protocol):
    def save_before_death(self) -> None:
        """The process ends after this."""

    def save_if_stuck(self) -> None:
        """Saves if the clock has not moved since the previous call."""


class _Listener:
    """Only the main thread creates and closes one."""

    def __init__(self) -> None:
        self._reader, self._writer = socket.socketpair()
        self._writer.setblocking(False)
        self.thread = Thread("evershard-sigterm", self._run, self._end)
        #: An event loop's descriptor, which still gets every signal.
        self._previous = signal.set_wakeup_fd(self._writer.fileno(), warn_on_full_buffer=False)
        self.thread.start()

    def terminate(self, number: int) -> None:
        with contextlib.suppress(OSError):
            self._writer.send(bytes([_TERMINATE + number]), socket.MSG_NOSIGNAL)

    def close(self, is_forked: bool = False) -> None:
        current = signal.set_wakeup_fd(self._previous if self._is_previous_open() else -1)
        if current != self._writer.fileno():
            signal.set_wakeup_fd(current)
        if not is_forked:
            self._end()
            self.thread.finish()
        self._reader.close()
        self._writer.close()

    def _is_previous_open(self) -> bool:
        try:
            return not os.get_blocking(self._previous)
        except OSError:
            return False

    def _end(self) -> None:
        """Ends the thread, after the signals so far."""
        self._writer.shutdown(socket.SHUT_WR)

    def _run(self) -> None:
        poll, watched_until = select.poll(), 0.0
        poll.register(self._reader, select.POLLIN)
        while True:
            if not poll.poll(1000 * _CHECK_SECONDS if time.monotonic() < watched_until else None):
                for saver in list(_savers):
                    saver.save_if_stuck()
                continue
            number = self._reader.recv(1)
            if not number:
                return
            is_watched = number[0] in _SIGNALS
            if number[0] > _TERMINATE or (is_watched and signal.getsignal(number[0]) is _handle):
                try:
                    for saver in list(_savers):
                        saver.save_before_death()
                    for report in list(on_death):
                        report(signal.Signals(number[0] % _TERMINATE).name)
                finally:
                    _die(number[0] % _TERMINATE)
            if is_watched:
                watched_until = time.monotonic() + _WATCH_SECONDS
            if self._previous >= 0:
                with contextlib.suppress(OSError):
                    os.write(self._previous, number)


_savers: list[Saver] = []
#: These get the name of the signal that ends the process, after the upload.
on_death: set[Callable[[str], None]] = set()
_listener: _Listener | None = None
#: The native handlers that stand for `_handle`.
_installed: dict[int, int] = {}
_forking = threading.local()


def register(saver: Saver, owns_loop: bool) -> None:
    """Signals can be set up only on the main thread. A handler of the program stays in place."""
    global _listener
    _savers.append(saver)
    if threading.current_thread() is threading.main_thread():
        _listener = _listener or _Listener()
        # Lightning requeues a job on SIGUSR1, but only if it finds no other handler.
        is_reserved = not owns_loop and ("lightning" in sys.modules or "pytorch_lightning" in sys.modules)
        for number in _SIGNALS:
            is_taken = _native_handler(number) or (is_reserved and number == signal.SIGUSR1)
            is_free = number == signal.SIGTERM or not is_taken
            if is_free and signal.getsignal(number) == signal.SIG_DFL:
                signal.signal(number, _handle)
                _installed[number] = _native_handler(number)


def unregister(saver: Saver) -> None:
    _savers.remove(saver)
    if not _savers and threading.current_thread() is threading.main_thread():
        _uninstall()


def _uninstall(is_forked: bool = False) -> None:
    global _listener
    if _listener is not None:
        _listener.close(is_forked)
        _listener = None
        for number, native in _installed.items():
            if signal.getsignal(number) is _handle and (number == signal.SIGTERM or _native_handler(number) == native):
                signal.signal(number, signal.SIG_DFL)


def _handle(number: int, frame: Any) -> None:
    if number != signal.SIGTERM and signal.getsignal(number) is not _handle:
        # The program's own handler calls the one that it has replaced.
        return
    listener, is_waiting = _listener, True
    try:
        while listener is not None and is_waiting:
            # Other handlers raise here, such as that for the DataLoader's workers, which got the same signal.
            with contextlib.suppress(Exception):
                while listener.thread.is_alive():
                    listener.terminate(number)
                    time.sleep(0.1)
                is_waiting = False
    finally:
        _die(number)


def _die(number: int) -> NoReturn:
    """Ends the process as the signal does without a handler. Unlike ``signal.signal``, this works on any thread."""
    try:
        ctypes.CDLL(None).signal(int(number), None)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [number])
        signal.raise_signal(number)
    finally:
        # The first process of a container survives that.
        os._exit(128 + number)


def _before_fork() -> None:
    """Until a child has dropped the wakeup descriptor, a SIGTERM to it would end the parent."""
    _forking.mask = None if _listener is None else signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)


def _after_fork() -> None:
    if _forking.mask is not None:
        signal.pthread_sigmask(signal.SIG_SETMASK, _forking.mask)


def _in_child() -> None:
    try:
        _savers.clear()
        _uninstall(is_forked=True)
    finally:
        _after_fork()


os.register_at_fork(before=_before_fork, after_in_parent=_after_fork, after_in_child=_in_child)
