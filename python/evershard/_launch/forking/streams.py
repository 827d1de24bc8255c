"""The head's pipes and connections. What one child has read from them is gone for the next."""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import mmap
import multiprocessing
import os
import socket
import stat
import struct
import termios
import weakref
from collections.abc import Callable, Iterable
from multiprocessing.connection import Connection
from typing import IO

from evershard._launch import heap

_IN_ACCESS = 1
#: The place of ``tcpi_bytes_received`` in a ``struct tcp_info``.
_RECEIVED_AT = 128


class Stream:
    def __init__(self, name: str, count_reads: Callable[[], int], is_inherited: bool = False, is_watched: bool = True):
        self.name = name
        #: It grows with each read.
        self.count_reads = count_reads
        #: Whether the process was started with it, so that running the script again would not open it again.
        self.is_inherited = is_inherited
        self._is_watched = is_watched
        self._at_first = count_reads()

    @property
    def was_read(self) -> bool:
        return self.count_reads() != self._at_first if self._is_watched else not self.is_inherited


class Feed:
    """The input of a program of the head. It ends only when the parent has closed its copy too."""

    def __init__(self, pipe: IO[bytes], command: object):
        self.name = f"the pipe to {_program_of(command)}"
        self.descriptor = pipe.fileno()
        self.is_closed = False
        self._pipe = pipe

    def report_closing(self, report: Callable[[int], None]) -> None:
        """For a child."""
        close = self._pipe.close

        def close_and_report() -> None:
            report(self.descriptor)
            close()

        vars(self._pipe)["close"] = close_and_report

    def close(self) -> None:
        if not self.is_closed:
            self.is_closed = True
            with contextlib.suppress(OSError):
                self._pipe.close()


def find_feeds(objects: heap.Heap) -> list[Feed]:
    return [Feed(one.stdin, one.args) for one in objects.programs() if one.stdin is not None and not one.stdin.closed]


def find(objects: heap.Heap, inherited: Iterable[int]) -> list[Stream]:
    outputs = [(one, pipe) for one in objects.programs() for pipe in (one.stdout, one.stderr) if pipe is not None]
    programs = {pipe.fileno(): one.args for one, pipe in outputs if not pipe.closed}
    given = {_pipe_of(one) for one in inherited} - {None}
    streams = []
    for descriptor in sorted(objects.descriptors_for_reading()):
        if (pipe := _pipe_of(descriptor)) is not None:
            name = _name_of_pipe(descriptor, programs.get(descriptor))
            accesses = _Accesses(descriptor)
            streams.append(Stream(name, accesses.count, pipe in given, accesses.is_watched))
    for connection in objects.sockets_being_read():
        # A Unix socket has no host and no count of bytes, and a library's wrapper may lack even this attribute.
        if getattr(connection, "family", None) not in (socket.AF_INET, socket.AF_INET6):
            continue
        with contextlib.suppress(OSError, struct.error):
            streams.append(Stream(f"the connection to {connection.getpeername()[0]}", _Consumed(connection).count))
    ends = [one for one in objects.of(Connection) if not one.closed and one.readable]
    if ends and multiprocessing.active_children():
        streams.append(Stream("the queues and pipes of multiprocessing", _Messages(ends).count))
    return streams


def _pipe_of(descriptor: int) -> tuple[int, int] | None:
    try:
        status = os.fstat(descriptor)
    except OSError:
        return None
    return (status.st_dev, status.st_ino) if stat.S_ISFIFO(status.st_mode) else None


def _name_of_pipe(descriptor: int, command: object) -> str:
    if command is not None:
        return f"the pipe from {_program_of(command)}"
    return f"the pipe with descriptor {descriptor}" if descriptor else "the pipe on standard input"


def _program_of(command: object) -> str:
    """The arguments may be secret, and so may a shell's assignments."""
    words = command if isinstance(command, (list, tuple)) else str(command).split()[:1]
    return os.path.basename(str(next(iter(words), "")).partition("=")[0])


class _Accesses:
    """inotify reports each read of a pipe, by any process."""

    def __init__(self, descriptor: int):
        library = ctypes.CDLL(None)
        self._events = library.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
        self._count = 0
        path = f"/proc/self/fd/{descriptor}".encode()
        #: False if the user's watches have run out.
        self.is_watched = library.inotify_add_watch(self._events, path, _IN_ACCESS) >= 0

    def count(self) -> int:
        with contextlib.suppress(OSError):
            self._count += len(os.read(self._events, 1 << 12))
        return self._count


class _Consumed:
    """The bytes that have arrived on a TCP connection, and no longer wait in the kernel."""

    def __init__(self, connection: socket.socket):
        self._connection = weakref.ref(connection)
        self._count = self._measure(connection)

    def count(self) -> int:
        if (connection := self._connection()) is not None:
            with contextlib.suppress(OSError, ValueError):
                self._count = self._measure(connection)
        return self._count

    @staticmethod
    def _measure(connection: socket.socket) -> int:
        def received() -> int:
            info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _RECEIVED_AT + 8)
            return int(struct.unpack_from("Q", info, _RECEIVED_AT)[0])

        # Bytes may arrive between the two questions, until the receive buffer is full.
        while True:
            before = received()
            (waiting,) = struct.unpack("i", fcntl.ioctl(connection, termios.FIONREAD, bytes(4)))
            if received() == before:
                return before - int(waiting)


class _Messages:
    """The head's own processes read these pipes too, so the children count their messages in shared memory."""

    def __init__(self, ends: list[Connection]):
        self._count = memoryview(mmap.mmap(-1, 8)).cast("Q")
        for end in ends:
            heap.on_receiving(end, self._note)

    def count(self) -> int:
        return self._count[0]

    def _note(self) -> None:
        self._count[0] += 1
