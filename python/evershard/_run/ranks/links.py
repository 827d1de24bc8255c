"""TCP connections from each rank to rank 0, which show whether a rank is alive while it has no lease.

A native thread sends the signs of life, so a rank that holds the GIL is not taken for lost, and a frozen one is.
"""

from __future__ import annotations

import contextlib
import os
import resource
import secrets
import select
import socket
import time
from typing import NamedTuple

from evershard import _evershard, _seat
from evershard._run.ranks import processes
from evershard._run.stored.channel import Channel

#: The default lease, which applies until a run's own is known.
DEFAULT_SECONDS = 10.0
_PULSE_SECONDS = 0.2
#: A longer gap between two waits is a pause of this process, and counts only this much.
_GAP_SECONDS_MAX = 0.5
CONNECT_SECONDS = 5.0
#: Rank 0 greets with the start of the token, and the other rank answers with all of it.
_GREETING_CHARACTERS = 8


class Loss(NamedTuple):
    #: A clause, such as "rank 1 on host b has ended".
    reason: str
    process: processes.Process


class Link(Channel):
    def __init__(self, connection: socket.socket, now: float):
        super().__init__(connection)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        #: By the clock of its `Links`.
        self.heard_at = now
        self._pulse = _evershard.Pulse(connection.fileno(), _PULSE_SECONDS)

    def close(self) -> None:
        self._pulse.stop()
        # With unread data, closing would reset the connection and drop what is still to be sent.
        self.receive()
        with contextlib.suppress(OSError):
            self.socket.shutdown(socket.SHUT_RDWR)
        self.socket.close()


class Links:
    """Rank 0 has a link to each other rank, and passes on what it has noticed. One thread at a time may `wait`."""

    def __init__(self, rank: int, size: int, seconds: float):
        self.rank = rank
        self.size = size
        #: A rank is lost after this much silence.
        self.seconds = seconds
        self.by_rank: dict[int, Link] = {}
        #: The seconds for which this process has been listening, without its own pauses.
        self.clock = 0.0
        #: Only rank 0 has these two, and hands them to the others.
        self.token = secrets.token_hex(16)
        self.port = 0
        self._listener: socket.socket | None = None
        self._unnamed: list[Link] = []
        self._replaced: Loss | None = None
        self._waited = time.monotonic()
        if not rank and size > 1:
            with contextlib.suppress(OSError):
                self._listener = _listen(size)
                self.port = self._listener.getsockname()[1]

    @property
    def is_complete(self) -> bool:
        return len(self.by_rank) == (1 if self.rank else self.size - 1)

    def connect(self, port: int, token: str) -> bool:
        """Links this rank to rank 0. False if that has not answered, as behind a firewall."""
        try:
            connection = socket.create_connection((os.environ["MASTER_ADDR"], port), CONNECT_SECONDS)
        except OSError:
            return False
        link = Link(connection, self.clock)
        deadline = time.monotonic() + CONNECT_SECONDS
        while not (link.heard or link.has_ended) and time.monotonic() < deadline:
            _await_input([connection.fileno()], _PULSE_SECONDS)
            link.receive()
        if link.heard.get("greeting") != token[:_GREETING_CHARACTERS]:
            link.close()
            return False
        link.say(token=token, rank=self.rank, **_introduction())
        link.heard_at = self.clock
        self.by_rank[0] = link
        return True

    def say(self, **fields: object) -> None:
        for link in list(self.by_rank.values()):
            link.say(**fields)

    def wait(self, seconds: float, *others: int) -> None:
        """Returns when something has arrived on a link or on one of the other descriptors, or after `seconds`."""
        links = {link.socket.fileno(): link for link in (*self.by_rank.values(), *self._unnamed) if not link.has_ended}
        listening = [] if self._listener is None else [self._listener.fileno()]
        ready = _await_input([*links, *listening, *others], seconds)
        now = time.monotonic()
        self.clock += min(now - self._waited, _GAP_SECONDS_MAX)
        self._waited = now
        for descriptor in ready:
            if descriptor in links and links[descriptor].receive():
                links[descriptor].heard_at = self.clock
            elif descriptor in listening:
                self._accept()
        self._name_links()

    def find_loss(self) -> Loss | None:
        """A rank that has said ``is_done`` cannot be lost."""
        for rank, link in list(self.by_rank.items()):
            if passed_on := link.heard.get("loss"):
                return Loss(passed_on[0], tuple(passed_on[1]))
            if link.heard.get("is_done"):
                continue
            if link.has_ended:
                return _loss(rank, link, "has ended")
            if self.clock - link.heard_at > self.seconds:
                return _loss(rank, link, f"has been silent for {self.seconds:g} s")
        return self._replaced

    def close(self) -> None:
        for link in (*self.by_rank.values(), *self._unnamed):
            link.close()
        self.by_rank = {}
        self._unnamed = []
        self._stop_listening()

    def drop_copies(self) -> None:
        """For a forked child. The parent's connections stay open."""
        for link in (*self.by_rank.values(), *self._unnamed):
            link.socket.close()
        self._stop_listening()

    def _accept(self) -> None:
        assert self._listener is not None
        with contextlib.suppress(OSError):
            link = Link(self._listener.accept()[0], self.clock)
            link.say(greeting=self.token[:_GREETING_CHARACTERS], **_introduction())
            self._unnamed.append(link)
        if len(self._unnamed) > 2 * self.size:
            self._unnamed.pop(0).close()

    def _name_links(self) -> None:
        for link in [one for one in self._unnamed if one.heard or one.has_ended]:
            self._unnamed.remove(link)
            rank = link.heard.get("rank", 0)
            if link.heard.get("token") != self.token or rank not in range(1, self.size):
                link.close()
            elif rank in self.by_rank:
                self._replaced = _loss(rank, self.by_rank[rank], "was replaced")
                link.close()
            else:
                self.by_rank[rank] = link
        if self.is_complete:
            self._stop_listening()

    def _stop_listening(self) -> None:
        if self._listener is not None:
            self._listener.close()
            self._listener = None


def _introduction() -> dict[str, object]:
    return {"host": socket.gethostname(), "process": processes.identify(os.getpid())}


def _loss(rank: int, link: Link, predicate: str) -> Loss:
    return Loss(f"rank {rank} on host {link.heard['host']} {predicate}", tuple(link.heard["process"]))


def _listen(size: int) -> socket.socket:
    # Each link takes two descriptors, which the script must not lack afterwards.
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if 0 <= soft < 16 * size:
        resource.setrlimit(resource.RLIMIT_NOFILE, (min(soft + 2 * size, hard), hard))
    # Seat 0 has loopback if it is beside the servers, and the other seats then reach it under their address.
    has_other_hosts = _seat.current() is not None and os.environ.get("GROUP_WORLD_SIZE") != "1"
    if os.environ["MASTER_ADDR"] in ("127.0.0.1", "localhost") and not has_other_hosts:
        listener = socket.create_server(("127.0.0.1", 0), backlog=2 * size)
    elif socket.has_dualstack_ipv6():
        listener = socket.create_server(("", 0), family=socket.AF_INET6, backlog=2 * size, dualstack_ipv6=True)
    else:
        listener = socket.create_server(("", 0), backlog=2 * size)
    listener.setblocking(False)
    return listener


def _await_input(descriptors: list[int], seconds: float) -> list[int]:
    poll = select.poll()
    for descriptor in descriptors:
        poll.register(descriptor, select.POLLIN)
    return [descriptor for descriptor, _ in poll.poll(1000 * seconds)]
