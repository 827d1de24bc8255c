"""Collects the signals of a parent, and gives the script's own handlers back to each child."""

from __future__ import annotations

import contextlib
import ctypes
import signal
import socket

#: After one of these there is no restart.
ENDING = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT)
PASSED_ON = (*ENDING, signal.SIGUSR1, signal.SIGUSR2, signal.SIGTSTP)
#: More than a ``struct sigaction`` takes.
_ACTION_BYTES = 512


class Signals:
    """A signal that the script ignores, as under ``nohup``, stays ignored."""

    def __init__(self) -> None:
        #: Those that have not been passed on yet.
        self.pending: set[int] = set()
        self._reader, self._writer = socket.socketpair()
        self._reader.setblocking(False)
        self._writer.setblocking(False)
        self._wakeup = signal.set_wakeup_fd(self._writer.fileno(), warn_on_full_buffer=False)
        numbers = [one for one in PASSED_ON if signal.getsignal(one) != signal.SIG_IGN]
        self._handlers = {one: signal.getsignal(one) for one in (*numbers, signal.SIGCHLD)}
        # Python does not know of the handlers of native code, such as that of ``faulthandler.register``.
        self._actions = {one: ctypes.create_string_buffer(_ACTION_BYTES) for one in self._handlers}
        for number, action in self._actions.items():
            ctypes.CDLL(None).sigaction(int(number), None, action)
            signal.signal(number, self._note)

    def fileno(self) -> int:
        """Readable after a signal, also when a child has ended, until `clear` is called."""
        return self._reader.fileno()

    def clear(self) -> None:
        with contextlib.suppress(BlockingIOError):
            self._reader.recv(4096)

    def restore(self) -> None:
        signal.set_wakeup_fd(self._wakeup)
        for number, handler in self._handlers.items():
            signal.signal(number, signal.SIG_DFL if handler is None else handler)
            ctypes.CDLL(None).sigaction(int(number), self._actions[number], None)
        self._reader.close()
        self._writer.close()

    def _note(self, number: int, _: object) -> None:
        if number != signal.SIGCHLD:
            self.pending.add(number)
