"""A host's membership in a launch: what it wants, its lease, and the servers' latest answer."""

from __future__ import annotations

import contextlib
import os
import secrets
import socket
import threading
import time
from collections.abc import Iterator
from typing import Literal, NamedTuple

from evershard import _seat
from evershard._launch.launcher.command import Command
from evershard._launch.launcher.options import Options
from evershard._step.threads import Thread
from evershard.cluster import Cluster
from evershard.errors import Conflict, EvershardError, InvalidArgument, Unavailable, WrongCluster

_RETRY_SECONDS = 0.2
#: A call may take the lease, and at least this long.
_CALL_SECONDS_MIN = 4.0
#: What an election may add to the lease of a lost host.
ELECTION_SECONDS = 2.0
#: Any other error may pass, as when the servers learn of a new token after its holder.
_FINAL_ERRORS = (Conflict, InvalidArgument, WrongCluster)


class Request(NamedTuple):
    """What this host repeats with each renewal of its lease."""

    action: Literal["stay", "ready", "finished", "leave", "fail"]
    #: The last round whose ranks it has started, or 0.
    round: int
    #: For "ready", the address that it would serve as seat 0. For "fail", the error.
    text: str = ""


class Standing(NamedTuple):
    """The launch as the servers describe it to this host."""

    #: 0 while this host waits for those of an ended launch to leave.
    number: int = 0
    id: str = ""
    #: The launch has no key, and follows a finished one.
    reused: bool = False
    #: It follows an unfinished one with the same key, but another command.
    is_changed: bool = False
    #: It has begun again after a failure, and no round has run since.
    follows_failure: bool = False
    state: Literal["gathering", "running", "finished", "failed", "replaced"] = "gathering"
    #: While gathering, the round that will start.
    round: int = 0
    #: None for a spare.
    seat: int | None = None
    master: str = ""
    vacant: int = 0
    #: How often a seat's holder has left, failed or fallen silent.
    losses: int = 0
    lease_ms: int = 0
    error: str = ""
    version: int = 0

    def runs(self, number: int) -> bool:
        """Whether this host's ranks of that round may go on."""
        return self.state == "running" and self.round == number and self.seat is not None


class Attendance:
    """One thread waits for each change of the standing, and that wait renews the lease."""

    def __init__(self, options: Options):
        # This launcher may itself be a descendant of a rank.
        _seat.forget()
        self._options = options
        self.cluster = Cluster(options.endpoints, timeout=max(options.lease, _CALL_SECONDS_MIN))
        self._host = secrets.randbits(63) + 1
        self._command = Command()
        self._request = Request("stay", 0)
        self.standing = Standing()
        #: An error that has ended the membership.
        self.refusal: Exception | None = None
        #: Since when the calls have failed, and their last error.
        self._outage: tuple[float, EvershardError] | None = None
        self._changed = threading.Event()
        self._stopped = threading.Event()
        self._thread = Thread("evershard-seat", self._renew, self._stopped.set)

    def connect(self, command: Command) -> str:
        """Returns the cluster's id. The servers may still be starting."""
        self._command = command
        while True:
            try:
                return str(self.cluster.routing()["cluster_id"])
            except Unavailable as error:
                self._wait_out(error)

    def ask(self, request: Request) -> None:
        """The first request joins the launch."""
        self._request = request
        if self._thread.ident is None:
            self._join()
            self._thread.start()
        elif request.action != "stay":
            # The thread sends it only after its current wait.
            with contextlib.suppress(EvershardError):
                self._call(request)

    def watch(self) -> Iterator[Standing]:
        """Yields the standing now, after each change, and a few times a second."""
        while True:
            self._changed.clear()
            if self.refusal is not None:
                raise self.refusal
            self._limit_outage()
            yield self.standing
            self._changed.wait(_RETRY_SECONDS)

    def leave(self, error: str | None = None) -> None:
        """Frees the seat at once. With an error, the launch fails unless a spare takes over."""
        if self._stopped.is_set():
            return
        self._stopped.set()
        if self._thread.ident is not None:
            with contextlib.suppress(EvershardError):
                self._call(Request("leave" if error is None else "fail", self._request.round, error or ""))
        # This cancels the thread's call.
        self.cluster.close()
        self._thread.finish()

    def say(self, text: str) -> None:
        line = f"launch {self._options.name!r} on host {socket.gethostname()} {text}\n"
        with contextlib.suppress(OSError):
            os.write(2, line.encode(errors="replace"))

    def _join(self) -> None:
        """The hosts of an earlier job may have been killed a moment ago, so a conflict must outlast their leases."""
        deadline = None
        while True:
            try:
                self.standing = self._call(self._request)
                self._outage = None
                return
            except Unavailable as error:
                self._wait_out(error)
            except Conflict:
                deadline = deadline or time.monotonic() + self._options.lease + ELECTION_SECONDS
                if time.monotonic() > deadline:
                    raise
                time.sleep(_RETRY_SECONDS)

    def _renew(self) -> None:
        while not self._stopped.is_set() and self.refusal is None:
            try:
                self.standing = self._call(self._request, wait_seconds=self._options.lease / 4)
                self._outage = None
            except Exception as error:
                if isinstance(error, EvershardError) and not isinstance(error, _FINAL_ERRORS):
                    self._note_outage(error)
                    self._stopped.wait(_RETRY_SECONDS)
                else:
                    self.refusal = error
            self._changed.set()

    def _wait_out(self, error: EvershardError) -> None:
        self._note_outage(error)
        self._limit_outage()
        time.sleep(_RETRY_SECONDS)

    def _note_outage(self, error: EvershardError) -> None:
        if self._outage is None and not self._stopped.is_set():
            self.say(f"cannot reach its servers, and keeps trying: {error}")
        self._outage = (time.monotonic() if self._outage is None else self._outage[0], error)

    def _limit_outage(self) -> None:
        outage, limit = self._outage, self._options.timeout
        if outage is not None and time.monotonic() - outage[0] > limit:
            raise Unavailable(
                f"launch {self._options.name!r} has not reached its servers for {limit:g} s: check --rdzv-endpoint "
                f"and the cluster's health, or raise --rdzv-conf timeout= ({outage[1]})"
            )

    def _call(self, request: Request, wait_seconds: float = 0.0) -> Standing:
        options, known = self._options, self.standing
        reply = self.cluster._connection().attend_launch(
            name=options.name,
            host=self._host,
            label=f"{socket.gethostname()} (pid {os.getpid()})",
            seats=options.seats,
            lease_ms=round(1000 * options.lease),
            key=options.key,
            command=self._command.digest,
            layout=self._command.layout,
            requeues=options.requeues,
            number=known.number,
            action=request.action,
            round=request.round,
            text=request.text,
            seen=known.version,
            wait_ms=round(1000 * wait_seconds),
        )
        return Standing(*(reply[name] for name in Standing._fields))
