"""Threads that work beside the training thread."""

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
    """Runs calls in order on one thread, which starts with the first. At most `limit` are unfinished."""

    def __init__(self, name: str, limit: int = 4):
        self._calls: queue.SimpleQueue[Any] = queue.SimpleQueue()
        self._room = threading.Semaphore(limit)
        #: A call that waits without a deadline must give up when this is set.
        self.closed = threading.Event()
        self.thread = threading.Thread(target=_run, args=(self._calls, self._room), name=name, daemon=True)
        weakref.finalize(self, self._calls.put, None).atexit = False

    def submit(self, function: Callable[..., Any], *arguments: Any) -> Task:
        if self.thread.ident is None:
            self.thread.start()
        self._room.acquire()
        task = Task()
        self._calls.put((task, function, arguments))
        return task

    def close(self) -> None:
        """Ends the thread after the calls so far. A lane that is forgotten does the same."""
        self.closed.set()
        self._calls.put(None)

    def finish_before_exit(self) -> Lane:
        """A daemon thread must not be in a native call when the interpreter ends."""
        _finishing[self.thread] = (self.closed, self._calls)
        # The last handler registered runs first: before the servers of an `es.local` are stopped.
        atexit.unregister(_finish_all)
        atexit.register(_finish_all)
        return self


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


_finishing: weakref.WeakKeyDictionary[threading.Thread, tuple] = weakref.WeakKeyDictionary()


def _finish_all() -> None:
    for thread, (closed, calls) in list(_finishing.items()):
        if thread.is_alive():
            closed.set()
            calls.put(None)
            thread.join()
