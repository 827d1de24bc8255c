"""Finds the objects of a process that stand for something outside its memory, which all its forks therefore share."""

from __future__ import annotations

import ctypes
import gc
import io
import multiprocessing.connection
import multiprocessing.queues
import multiprocessing.synchronize
import socket
import subprocess
import tempfile
import weakref
from collections.abc import Callable
from typing import TypeVar

from evershard.local import LocalCluster

_T = TypeVar("_T")
_KINDS = (
    # The native classes of `io` derive only from this one.
    *io.IOBase.__bases__,
    LocalCluster,
    multiprocessing.connection.Connection,
    multiprocessing.queues.Queue,
    multiprocessing.queues.SimpleQueue,
    multiprocessing.synchronize.SemLock,
    subprocess.Popen,
    tempfile.TemporaryDirectory,
    tempfile._TemporaryFileWrapper,
)


class Heap:
    """The result of one pass over all objects. It keeps them alive, so do not store it."""

    def __init__(self) -> None:
        is_frozen = gc.get_freeze_count() > 0
        gc.unfreeze()
        objects = gc.get_objects()
        # `isinstance` would ask proxies and lazy modules for their class.
        wanted = {kind for kind in set(map(type, objects)) if issubclass(kind, _KINDS)}
        self._objects = [one for one in objects if type(one) in wanted]
        if is_frozen:
            gc.freeze()

    def of(self, kind: type[_T]) -> list[_T]:
        return [one for one in self._objects if issubclass(type(one), kind)]

    def has_temporary_cluster(self) -> bool:
        return any(one._temporary and one.process.poll() is None for one in self.of(LocalCluster))

    def programs(self) -> list[subprocess.Popen[bytes]]:
        """The script's own. A `LocalCluster` looks after its servers."""
        servers = [getattr(one, "process", None) for one in self.of(LocalCluster)]
        return [one for one in self.of(subprocess.Popen) if one not in servers and hasattr(one, "pid")]

    def descriptors_for_reading(self) -> set[int]:
        """Those of the file objects, without the output of a `LocalCluster`."""
        servers = [one.process.stdout for one in self.of(LocalCluster) if hasattr(one, "process")]
        ignored = {one.fileno() for one in servers if one is not None and not one.closed}
        return {one.fileno() for one in self.of(io.FileIO) if not one.closed and one.readable()} - ignored

    def sockets_being_read(self) -> list[socket.socket]:
        """Those that are open as a file, such as that of an HTTP response with an unread rest."""
        return [vars(one)["_sock"] for one in self.of(socket.SocketIO) if not one.closed and one.readable()]

    def temporary_paths(self) -> list[str]:
        found = [*self.of(tempfile.TemporaryDirectory), *self.of(tempfile._TemporaryFileWrapper)]
        return [name for one in found if isinstance(name := vars(one).get("name"), str)]

    def semaphores(self, with_readers: bool) -> list[multiprocessing.synchronize.SemLock]:
        """Those that only say who is using something. The number of items in a queue is data, and is left out.

        Args:
            with_readers: includes the lock that a process holds while it waits for an item of a queue.
        """
        queues = [*self.of(multiprocessing.queues.Queue), *self.of(multiprocessing.queues.SimpleQueue)]
        names = ["_sem", "_unfinished_tasks", *([] if with_readers else ["_rlock"])]
        ignored = {id(vars(one).get(name)) for one in queues for name in names}
        found = self.of(multiprocessing.synchronize.SemLock)
        return [one for one in found if id(one) not in ignored and "_semlock" in vars(one)]


def value_of(semaphore: multiprocessing.synchronize.SemLock) -> int:
    return int(vars(semaphore)["_semlock"]._get_value())


def post(semaphore: multiprocessing.synchronize.SemLock) -> None:
    """Releases it for a dead owner, which an ``RLock`` itself would refuse."""
    ctypes.CDLL(None).sem_post(ctypes.c_void_p(vars(semaphore)["_semlock"].handle))


def on_receiving(connection: multiprocessing.connection.Connection, call: Callable[[], None]) -> None:
    """Makes the call whenever the connection has read something."""
    receive = weakref.WeakMethod(connection._recv_bytes)  # type: ignore[attr-defined]

    def receive_and_call(*arguments: object) -> object:
        data = receive()(*arguments)  # type: ignore[misc]
        call()
        return data

    vars(connection)["_recv_bytes"] = receive_and_call
