"""One attempt of a rank: the forked process, as it begins and as its parent sees it."""

from __future__ import annotations

import contextlib
import ctypes
import os
import select
import signal
import socket
import sys
from collections.abc import Callable
from types import TracebackType

import torch.distributed as dist

from evershard._launch import open_files
from evershard._launch.forking import head_threads, signals
from evershard._launch.forking.head import Head, fork
from evershard._launch.forking.orders import Order
from evershard._launch.heap import Heap
from evershard._run.ranks import reports
from evershard._run.stored import attempt
from evershard._run.stored.channel import Channel
from evershard._step import restores
from evershard._step.threads import AtExit
from evershard._torch.compat.exit_status import ExitStatus

_PR_SET_PDEATHSIG = 1
#: The store of this attempt, in rank 0's child.
_store: dist.Store | None = None


class Child:
    """The child has a session of its own, so a signal to the parent's group reaches it once, through the parent."""

    def __init__(self, pid: int, channel: Channel):
        self.pid = pid
        self.channel = channel
        self._wakeups = ""
        self._awake_at = 0.0

    def send(self, number: int) -> None:
        os.kill(self.pid, number)

    def send_to_all(self, number: int) -> None:
        """Also to the processes that it has started, such as a loader's workers."""
        self.send(number)
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(self.pid, number)

    def answer(self, is_last: bool) -> None:
        """For a child that has said ``is_failing``."""
        self.channel.say(is_last=is_last)

    def seconds_blocked(self, now: float) -> float:
        """For how long its main thread has been waiting for another thread. Call it at short intervals."""
        wakeups = head_threads.count_wakeups(self.pid)
        if wakeups != self._wakeups or not head_threads.waits_for_a_thread(self.pid):
            self._wakeups = wakeups
            self._awake_at = now
        return now - self._awake_at

    def poll(self) -> int | None:
        """Its status once it has ended, which is negative for a signal. Call nothing else after that."""
        ended = os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        self.channel.receive()
        if ended is None:
            return None
        if ended.si_status:
            # They would keep its sockets and its device's memory. Until it is reaped, the group's id cannot be reused.
            self.send_to_all(signal.SIGKILL)
        self.channel.socket.close()
        return os.waitstatus_to_exitcode(os.waitpid(self.pid, 0)[1])


def start(
    head: Head, order: Order, joined: attempt.Place | None, serves_store: bool, leave_parent: Callable[[], None]
) -> Child | None:
    """Returns None in the child, where it calls `leave_parent` before any signal can arrive."""
    spent = {one.name: one.count_reads for one in head.shared.spent_streams}
    head.shared.put_back()
    parent = os.getpid()
    parents_end, childs_end = socket.socketpair()
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signals.PASSED_ON)
    try:
        if pid := fork():
            childs_end.close()
            return Child(pid, Channel(parents_end))
        parents_end.close()
        os.setsid()
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGKILL))
        if os.getppid() != parent:
            os._exit(1)
        leave_parent()
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    channel = Channel(childs_end)
    attempt.current = attempt.Attempt(channel, order.is_restart, joined, spent)
    restores.listener = attempt.note_restore
    head.restore()
    _report_closed_feeds(head)
    _watch_for_errors(head, channel)
    os.environ["TORCHELASTIC_RESTART_COUNT"] = str(order.restarts)
    if port := _serve_store() if serves_store else order.port:
        os.environ.update(MASTER_PORT=str(port), TORCHELASTIC_USE_AGENT_STORE="True")
    return None


def _serve_store() -> int:
    """A new store has no addresses of dead ranks, so any process group of the script can use it."""
    global _store
    store = _store = dist.TCPStore(os.environ["MASTER_ADDR"], 0, 1, is_master=True, wait_for_workers=False)
    attempt.tell_parent(port=store.port)
    return int(store.port)


def _report_closed_feeds(head: Head) -> None:
    closed: set[int] = set()

    def report(descriptor: int) -> None:
        closed.add(descriptor)
        attempt.tell_parent(closed_feeds=sorted(closed))

    for feed in head.shared.feeds:
        if not feed.is_closed:
            feed.report_closing(report)


def _watch_for_errors(head: Head, channel: Channel) -> None:
    """After a failure, the head's exit handlers must not delete what the next child needs."""
    show = sys.excepthook
    failures: list[BaseException] = []
    status = ExitStatus()

    def note(kind: type[BaseException], error: BaseException, traceback: TracebackType | None) -> None:
        if not isinstance(error, KeyboardInterrupt):
            failures.append(error)
            attempt.tell_parent(error=reports.describe(error))
        show(kind, error, traceback)

    def skip_older_handlers() -> None:
        if failures:
            open_files.flush(head.files)
            os._exit(1)
        if status.is_failure:
            open_files.flush(open_files.find(Heap()))
            if not _is_last(channel):
                os._exit(1)

    sys.excepthook = note
    AtExit(skip_older_handlers)


def _is_last(channel: Channel) -> bool:
    """Asks the parent, which answers as soon as it has its next order. This process does not outlive it."""
    channel.say(is_failing=True)
    poll = select.poll()
    poll.register(channel.socket, select.POLLIN)
    while "is_last" not in channel.heard and not channel.has_ended:
        poll.poll()
        channel.receive()
    return bool(channel.heard.get("is_last"))
