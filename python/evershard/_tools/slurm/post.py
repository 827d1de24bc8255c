"""A supervisor on a node of the job, as the batch script sees it. node.py has the other side, and their protocol."""

from __future__ import annotations

import contextlib
import json
import os
import re
import select
import sys
import time

from evershard._tools.slurm import kill_srun, node
from evershard._tools.slurm.job import SlurmJob
from evershard.errors import Unavailable

#: A longer gap between two exchanges is a pause of this process, and counts only this much.
_GAP_SECONDS_MAX = 1.0


class Post:
    """`storage` is a directory on the file system that its server will use."""

    def __init__(self, job: SlurmJob, node_name: str, label: str, storage: str):
        self.node = node_name
        command = [sys.executable, "-m", node.__name__, storage]
        self._step = job.start_beside([node_name], f"evershard-{label}", command, os.environ)
        assert self._step.stdin is not None and self._step.stdout is not None
        self._input = self._step.stdin
        self._output = self._step.stdout
        self._partial = b""
        self._is_launched = False
        self._is_told_to_stop = False
        self._exchanged_at = time.monotonic()
        self.port = 0
        self.sync_ms = 0
        #: How long it has been silent.
        self.silent_seconds = 0.0
        #: Those of its server, in a row.
        self.failures = 0
        self.has_got_sigterm = False
        #: Whether it has confirmed that its server has ended.
        self.has_stopped = False

    @property
    def has_ended(self) -> bool:
        return self._step.poll() is not None

    def await_ports(self, seconds: float) -> None:
        deadline = time.monotonic() + seconds
        while not self.port:
            is_ready = select.select([self._output], [], [], max(deadline - time.monotonic(), 0))[0]
            if not is_ready or not self._receive():
                raise Unavailable(f"srun has started no server on {self.node}: check that it has {sys.executable}")

    def launch(self, launch: node.Launch) -> None:
        self._input.write(json.dumps(launch).encode() + b"\n")
        self._is_launched = True

    def exchange(self) -> None:
        """Sends a sign of life, and reads what has come. It never waits. Only one thread at a time may call it."""
        now = time.monotonic()
        self.silent_seconds += min(now - self._exchanged_at, _GAP_SECONDS_MAX) * self._is_launched
        self._exchanged_at = now
        if self._is_launched or self._is_told_to_stop:
            with contextlib.suppress(OSError):
                if select.select([], [self._input], [], 0)[1]:
                    self._input.write(b"stop\n" if self._is_told_to_stop else b"\n")
            while select.select([self._output], [], [], 0)[0] and self._receive():
                pass

    def stop(self) -> None:
        """The next `exchange` sends that."""
        self._is_told_to_stop = True

    def kill(self) -> None:
        kill_srun(self._step)

    def _receive(self) -> bool:
        """A site's task prolog may print too, and srun may label the lines."""
        data = self._output.read(4096)
        *lines, self._partial = (self._partial[-100:] + data).split(b"\n")
        for line in lines:
            self.silent_seconds = 0.0
            if found := re.search(rb"\bports (\d+) (\d+)$", line):
                self.port, self.sync_ms = map(int, found.groups())
            elif found := re.search(rb"\bbeat (\d+)$", line):
                self.failures = int(found[1])
            self.has_got_sigterm |= line.endswith(b"sigterm")
            self.has_stopped |= line.endswith(b"stopped")
        return bool(data)
