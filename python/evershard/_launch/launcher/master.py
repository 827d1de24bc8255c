"""The store at ``MASTER_ADDR``. Each round has a new one in the launcher of seat 0, so it has no keys of dead ranks."""

from __future__ import annotations

import contextlib
import ipaddress
import socket
from collections.abc import Iterable
from urllib.parse import urlsplit

import torch.distributed as dist

from evershard.errors import Unavailable

_CONNECT_SECONDS = 1.0

#: A server's address family and IP address.
_Target = tuple[socket.AddressFamily, str]


class Master:
    """Each host offers an address before it knows its seat."""

    def __init__(self, local_address: str | None, server_urls: Iterable[str]):
        self._host = local_address
        # Names are resolved once, because a name server may be slow just when a machine is lost.
        self._target = None if local_address else _choose_target(server_urls)
        self._reservation: socket.socket | None = None
        self._store: dist.Store | None = None

    def offer(self) -> str:
        """Ends the last round's store, and returns ``host:port`` with a port that stays free for `serve`."""
        if self._target is not None:
            self._host = _source_address(self._target) or self._host
        earlier = self._reservation
        self._reservation = _reserve_port()
        self._store = None
        if earlier is not None:
            earlier.close()
        return f"{self._host}:{self._reservation.getsockname()[1]}"

    def serve(self) -> None:
        """The store listens on all of the host's addresses."""
        assert self._reservation is not None
        port = self._reservation.getsockname()[1]
        self._store = dist.TCPStore("127.0.0.1", port, 1, is_master=True, wait_for_workers=False)

    def reach(self, offered: str) -> str | None:
        """Tries once to connect to another host's store, and returns ``host:port`` as this host reaches it."""
        host, _, port = offered.rpartition(":")
        candidates = [host]
        if self._target is not None and _is_loopback(host) and not _is_loopback(self._target[1]):
            # A host offers loopback if the servers are on it. The others then know it by a server's address.
            candidates.insert(0, self._target[1])
        for candidate in candidates:
            with contextlib.suppress(OSError), socket.create_connection((candidate, int(port)), _CONNECT_SECONDS):
                return f"{candidate}:{port}"
        return None


def _is_loopback(host: str) -> bool:
    with contextlib.suppress(ValueError):
        return ipaddress.ip_address(host).is_loopback
    return False


def _reserve_port() -> socket.socket:
    """The socket never listens, so the store can bind its port, but the kernel gives that to nobody else."""
    reservation = socket.socket(socket.AF_INET6 if socket.has_dualstack_ipv6() else socket.AF_INET)
    if reservation.family == socket.AF_INET6:
        reservation.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
    reservation.bind(("", 0))
    reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    return reservation


def _choose_target(urls: Iterable[str]) -> _Target:
    """A server on this host may be reached over loopback, which the other hosts could not use."""
    over_loopback = None
    for url in urls:
        for target in _resolve(url):
            if (source := _source_address(target)) is None:
                continue
            if not _is_loopback(source):
                return target
            over_loopback = over_loopback or target
    if over_loopback is None:
        raise Unavailable("this host has no route to the servers that would show its address: pass --local-addr")
    return over_loopback


def _resolve(url: str) -> list[_Target]:
    with contextlib.suppress(OSError, ValueError):
        host = urlsplit(url if "//" in url else f"//{url}").hostname
        return [(one[0], str(one[4][0])) for one in socket.getaddrinfo(host, None, type=socket.SOCK_DGRAM)]
    return []


def _source_address(target: _Target) -> str | None:
    """Connecting a UDP socket selects a route, and sends nothing."""
    with contextlib.suppress(OSError), socket.socket(target[0], socket.SOCK_DGRAM) as probe:
        probe.connect((target[1], 1))
        return str(probe.getsockname()[0])
    return None
