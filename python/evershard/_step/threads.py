"""The package's background threads, and what becomes of them at exit and after a fork."""

from __future__ import annotations

import atexit
import contextlib
import os
import queue
import threading
import weakref
from collections.abc import Callable
from concurrent.futures import Future, InvalidStateError
from typing import Any


class Owner:
    """Identifies a thread of the program. An accelerator runs backward passes on another thread, which acts for it."""


#: For a thread that native code has started: whom it acts for now, if that is known. `evershard.torch` sets it.
find_owner: Callable[[], Owner | None] = lambda: None  # noqa: E731


class _Current(threading.local):
    def __init__(self) -> None:
        self.owner = Owner()
        self.is_native = isinstance(threading.current_thread(), threading._DummyThread)


_current = _Current()


def owner() -> Owner:
    """Use this in place of ``threading.get_ident()`` wherever a backward pass can get."""
    return (_current.is_native and find_owner()) or _current.owner


class Local(threading.local):
    """Attributes of which each `Owner` has its own. Each keyword names one and makes it. Never assign to one."""

    __slots__ = ("_by_owner", "_makers")

    def __new__(cls, **makers: Callable[[], Any]) -> Local:
        # Slots are common to all threads.
        self = super().__new__(cls, **makers)
        self._makers, self._by_owner = makers, weakref.WeakKeyDictionary()
        return self

    def __init__(self, **makers: Callable[[], Any]):
        self._makers: dict[str, Callable[[], Any]]
        self._by_owner: weakref.WeakKeyDictionary[Owner, dict[str, Any]]

    def __getattr__(self, name: str) -> Any:
        if name not in self._makers:
            raise AttributeError(name)
        value = self._by_owner.setdefault(owner(), {}).setdefault(name, self._makers[name]())
        if not _current.is_native:
            setattr(self, name, value)
        return value


class AtExit:
    """Makes a call when the interpreter exits, unless it was cancelled or the process is a forked child.

    The newest runs first, and so before the servers of an earlier `evershard.local` are stopped.
    """

    def __init__(self, call: Callable[[], None]):
        self._call, self._pid, self._is_due = call, os.getpid(), True
        atexit.register(self)

    def cancel(self) -> None:
        if self._is_due:
            self._is_due = False
            atexit.unregister(self)

    def __call__(self) -> None:
        if self._is_due and self._pid == os.getpid():
            self._is_due = False
            self._call()


def run_exit_handlers() -> None:
    """For a process that is about to execute another program. Python prints their errors."""
    with contextlib.suppress(Exception):
        atexit._run_exitfuncs()


class Thread(threading.Thread):
    """A daemon thread that ends before the interpreter does, which would abort inside a native call.

    Args:
        stop: makes `run` return soon. If the thread is alive at exit, this is called and the thread is joined.
        may_stay: whether the thread is in user code that may never return, and makes no native call after it.
    """

    #: How long `finish` waits for a thread that may stay.
    STAY_SECONDS = 5.0

    def __init__(
        self, name: str, run: Callable[[], None], stop: Callable[[], None], may_stay: Callable[[], bool] = lambda: False
    ):
        super().__init__(target=run, name=name, daemon=True)
        self._request_stop: Callable[[], None] | None = stop
        self._may_stay = may_stay

    def start(self) -> None:
        self._at_exit = AtExit(self._end)
        super().start()

    def run(self) -> None:
        try:
            super().run()
        finally:
            self._at_exit.cancel()
            # These usually refer to the thread's owner.
            self._request_stop, self._may_stay = None, bool

    def finish(self) -> None:
        """Waits for a thread that was told to stop. Does nothing in the thread itself or in a forked child."""
        seconds = self.STAY_SECONDS
        while self.is_alive() and self is not threading.current_thread():
            self.join(seconds)
            if self._may_stay():
                return
            seconds = 0.1

    def _end(self) -> None:
        stop = self._request_stop
        if stop is not None:
            stop()
        self.finish()


class Task(Future):
    """A call on a `Lane`."""

    def __init__(self) -> None:
        super().__init__()
        self._pid = os.getpid()

    def result(self, timeout: float | None = None) -> Any:
        if self._pid != os.getpid() and not self.done():
            raise RuntimeError("a forked process cannot wait for its parent's background work: fork between steps")
        return super().result(timeout)


class Lane:
    """Runs calls in order on one `Thread`, which starts with the first. At most `limit` are unfinished.

    At exit it finishes the calls so far. `may_stay` is as for `Thread`.
    """

    def __init__(self, name: str, limit: int = 4, may_stay: Callable[[], bool] = lambda: False):
        calls: queue.SimpleQueue[Any] = queue.SimpleQueue()
        room, closed = threading.Semaphore(limit), threading.Event()

        def close() -> None:
            closed.set()
            calls.put(None)

        self._calls, self._room = calls, room
        #: A call that waits without a deadline must give up when this is set.
        self.closed = closed
        #: Ends the thread after the calls so far. A lane that is forgotten does the same.
        self.close = close
        self.thread = Thread(name, lambda: _run(calls, room), close, may_stay)
        weakref.finalize(self, calls.put, None).atexit = False

    def submit(self, function: Callable[..., Any], *arguments: Any) -> Task:
        if self.thread.ident is None:
            self.thread.start()
        self._room.acquire()
        task = Task()
        self._calls.put((task, function, arguments))
        return task


def _run(calls: queue.SimpleQueue[Any], room: threading.Semaphore) -> None:
    while (call := calls.get()) is not None:
        _call(*call)
        del call
        room.release()


def _call(task: Task, function: Callable[..., Any], arguments: tuple) -> None:
    # Its owner may have given up on the task.
    with contextlib.suppress(InvalidStateError):
        try:
            task.set_result(function(*arguments))
        except BaseException as error:
            task.set_exception(error)
