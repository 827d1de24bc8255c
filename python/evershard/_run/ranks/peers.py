"""Watches the leases of the ranks that have started together."""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import socket
import threading
from typing import Any

from evershard._local_state.table import Note, StateTable
from evershard._local_state.team import Team
from evershard._run.ranks import processes, start_watch
from evershard._run.stored.membership import Membership
from evershard._run.stored.saved import workers_of
from evershard._step.threads import Thread
from evershard.errors import EvershardError

POLL_SECONDS = 1.0


class Peers:
    """All ranks create one together. It asks only the servers, because the ranks' store may be on a frozen host."""

    def __init__(self, job: Membership, team: Team):
        self._job, self._team = job, team
        # A connection of its own does not wait for the training's pushes.
        self._cluster = job.cluster._another()
        self._table = StateTable(self._cluster, job.name)
        former = sum(one["epoch"] for one in job.found[job.rank :][:1])
        own = [socket.gethostname(), processes.identify(os.getpid()), former, secrets.token_hex(8)]
        self._hosts, self._processes, self._former, tokens = zip(*self._gather(own))
        self._note = {"start": tokens[0]}
        #: By rank, the epochs of this start's workers, as far as they are known.
        self._epochs: dict[int, int] = {}
        #: While the ranks restore their job: its clock before that, and the polls since the clock has changed.
        self._lost_clock: int | None = None
        self._polls_since_restore = 0
        #: Which ranks have lost their lease, as a clause.
        self.lost = ""
        #: The ranks that hold up the others according to the servers, each with its host.
        self.awaited: list[str] = []
        #: Whether a rank has left by an exception, which may be how the script ends.
        self.has_one_left = False
        self.answers = 0
        self._stopped = threading.Event()
        self._thread = Thread("evershard-peers", self._run, self._stopped.set)

    def start(self) -> None:
        self._thread.start()

    def note_joined(self) -> None:
        """All ranks must call this."""
        self._epochs = dict(enumerate(self._gather(self._job.join().epoch)))
        self._lost_clock = None
        start_watch.end()

    def expect_restore(self) -> None:
        """A restore fences all ranks, which is no loss if `note_joined` follows in time."""
        self._lost_clock = self._job.join().clock

    def kill_stopped(self) -> None:
        """Precedes this rank's exit. A stopped rank does not act on torchrun's SIGTERM, which would cost 30 s."""
        if self.lost:
            processes.kill_stopped(self._processes)

    def stop(self, error: BaseException | None) -> None:
        """Precedes the end of this rank's lease."""
        self._stopped.set()
        start_watch.end(error)
        if error is not None:
            self.kill_stopped()
        is_own = error is not None and not isinstance(error, EvershardError) and not self.lost
        if is_own and self._job.worker is not None:
            with contextlib.suppress(EvershardError):
                if not self._describe_lost():
                    self._table.write(Note.LEFT, self._note)
        if self._thread.is_alive():
            self._thread.join(POLL_SECONDS)
        self._cluster.close()

    def _gather(self, value: Any) -> list[Any]:
        return [json.loads(one) for one in self._team.gather(json.dumps(value).encode())]

    def _run(self) -> None:
        while not self._stopped.wait(POLL_SECONDS):
            with contextlib.suppress(EvershardError):
                lost = self._describe_lost() if self._job.worker is not None else ""
                if lost and not self.lost:
                    self.has_one_left = self._table.read(Note.LEFT) == self._note
                self.lost, self.answers = lost, self.answers + 1

    def _describe_lost(self) -> str:
        # An answer must not be compared with epochs that are newer than it.
        epochs = self._epochs
        workers, lost = workers_of(self._cluster, self._job.name), []
        awaited = {rank for one in workers for rank in one["waits_for"]}
        self.awaited = [f"rank {rank} on host {host}" for rank, host in enumerate(self._hosts) if rank in awaited]
        if workers and self._lost_clock not in (None, workers[0]["clock"]):
            self._polls_since_restore += 1
            is_late = self._polls_since_restore * POLL_SECONDS > self._job.silence_seconds
            return "not all ranks have joined the restored job" if is_late else ""
        if epochs is not self._epochs:
            return ""
        if epochs and workers and all(one["state"] == "absent" for one in workers):
            return "its job was restored from a checkpoint"
        for rank, (worker, former, host) in enumerate(zip(workers, self._former, self._hosts)):
            if worker["state"] == "live" and worker["epoch"] != former:
                epochs.setdefault(rank, worker["epoch"])
            is_current = worker["state"] == "live" and worker["epoch"] == epochs.get(rank)
            if rank in epochs and not is_current and worker["state"] != "done":
                lost.append(f"rank {rank} on host {host} has lost its lease")
        return ", and ".join(lost) if workers else "its job was removed"
