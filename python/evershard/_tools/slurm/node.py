"""Supervises one server on a node of the job. post.py runs this module through srun, and they talk over its pipes:

1. This process finds two free ports, times the storage's syncs, and prints ``ports FIRST MILLISECONDS``.
2. It reads a line with a `Launch`, starts the server, and starts it again whenever it crashes.
3. Both sides write a line twice a second. This one's is ``beat``, with the server's failures in a row.
4. It stops the server when it reads ``stop``, and then prints ``stopped``.

It kills the server as soon as its permit is gone, which is a file in the folder of the start's claim.

With data on shared storage it also passes on SIGTERM, after which the server waits for the ranks' uploads. A server on
a local disk must instead outlast the ranks, for the last checkpoint.
"""

from __future__ import annotations

import contextlib
import json
import os
import select
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

from evershard._tools.slurm import end_with_parent, files, say
from evershard._tools.slurm.orphans import OrphanWatch
from evershard.binary import find_server
from evershard.errors import EvershardError
from evershard.local import free_ports

#: Before each new start of a server that has not run for `_STEADY_SECONDS`. The last one repeats.
_PAUSES_SECONDS = (0.1, 1, 2, 4, 8)
#: After this many failures in a row, a start no longer expects the server.
FAILURES_MAX = len(_PAUSES_SECONDS) + 1
_STEADY_SECONDS = 60.0
_POLL_SECONDS = 0.1
BEAT_SECONDS = 0.5
STOP_SECONDS = 120.0
_SYNCS = 10


class Launch(NamedTuple):
    #: None on a node that only watches the batch script.
    flags: list[str] | None
    #: Defaults for the server's variables.
    settings: dict[str, str]
    log: str
    #: The data directory. With `local_prefix`, the parent of a temporary one.
    data: str
    #: It identifies ``--dir``.
    local_prefix: str | None
    permit: str
    #: Whether to cancel a job that has lost its batch script, and cannot be requeued.
    may_cancel: bool


class _Revoked(Exception):
    """A later start, or another node, has taken the server's place."""


class _Supervisor:
    def __init__(self, launch: Launch):
        self._launch = launch
        self._is_stopping = False
        self._has_input = True
        self._input = b""
        self._failures = 0
        self._beat_at = 0.0
        self._watch = OrphanWatch(launch.may_cancel)
        signal.signal(signal.SIGTERM, self._on_sigterm)

    def run(self, data: str) -> None:
        while not self._wait_for_stop(0):
            if self._launch.flags is None:
                self._wait_for_stop(BEAT_SECONDS)
                continue
            began = time.monotonic()
            status = self._serve([f"--data={data}", *self._launch.flags])
            if self._is_stopping:
                return
            self._require_permit()
            earlier = 0 if time.monotonic() - began > _STEADY_SECONDS else self._failures
            self._failures = earlier + 1
            # A server that stays down is mentioned less and less often.
            if earlier < FAILURES_MAX or earlier & (earlier - 1) == 0:
                line = last_line(self._launch.log)
                say(f"a server has ended with status {status}. The last line of {self._launch.log} is: {line}")
            self._wait_for_stop(_PAUSES_SECONDS[min(earlier, len(_PAUSES_SECONDS) - 1)])

    def _on_sigterm(self, *_: object) -> None:
        self._is_stopping |= self._launch.local_prefix is None
        _tell("sigterm")

    def _require_permit(self) -> None:
        if files.is_gone(Path(self._launch.permit)):
            raise _Revoked

    def _wait_for_stop(self, seconds: float) -> bool:
        deadline = time.monotonic() + seconds
        while not self._is_stopping:
            self._attend(min(max(deadline - time.monotonic(), 0), _POLL_SECONDS))
            if time.monotonic() >= deadline:
                break
        return self._is_stopping

    def _attend(self, seconds: float) -> None:
        data = b""
        if select.select([0] * self._has_input, [], [], seconds)[0]:
            data = os.read(0, 4096)
            self._has_input = bool(data)
            self._input = self._input[-8:] + data
        self._require_permit()
        has_given_up = self._watch.note(has_heard=bool(data))
        self._is_stopping |= b"stop\n" in self._input or (has_given_up and not self._has_input)
        if time.monotonic() > self._beat_at:
            self._beat_at = time.monotonic() + BEAT_SECONDS
            _tell(f"beat {self._failures}")

    def _serve(self, flags: list[str]) -> int:
        with open(self._launch.log, "ab") as log:
            server = subprocess.Popen(
                [find_server(), "server", *flags],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env={**self._launch.settings, **os.environ},
                start_new_session=True,
                preexec_fn=end_with_parent,
            )
        try:
            steady_at = time.monotonic() + _STEADY_SECONDS
            while server.poll() is None and not self._wait_for_stop(_POLL_SECONDS):
                self._failures *= time.monotonic() < steady_at
            server.terminate()
            deadline = time.monotonic() + STOP_SECONDS
            while server.poll() is None and time.monotonic() < deadline:
                self._attend(_POLL_SECONDS)
        finally:
            server.kill()
        return server.wait()


def last_line(path: str) -> str:
    with open(path, "rb") as log:
        log.seek(max(log.seek(0, 2) - 2000, 0))
        return log.read().decode(errors="replace").strip().rpartition("\n")[2]


def _tell(line: str) -> None:
    """Nobody may be reading any more."""
    with contextlib.suppress(OSError):
        if select.select([], [1], [], 0)[1]:
            os.write(1, f"{line}\n".encode())


def _time_syncs(directory: str) -> float:
    """The second slowest of a few, in milliseconds."""
    Path(directory).mkdir(parents=True, exist_ok=True)
    seconds = []
    with tempfile.TemporaryFile(dir=directory, buffering=0) as file:
        for _ in range(_SYNCS):
            began = time.monotonic()
            file.write(bytes(4096))
            os.fsync(file.fileno())
            seconds.append(time.monotonic() - began)
    return 1000 * sorted(seconds)[-2]


def _read_launch() -> Launch | None:
    """Without a buffer, which would hide the next lines from ``select``."""
    with open(0, "rb", buffering=0, closefd=False) as lines:
        line = lines.readline()
    return Launch(*json.loads(line)) if line.startswith(b"[") else None


def _run_on_local_disk(supervisor: _Supervisor, launch: Launch) -> None:
    """The folders of earlier starts remain if their node was lost. Each has the path of its permit."""
    for old in Path(launch.data).glob(f"{launch.local_prefix}*"):
        with contextlib.suppress(OSError):
            if files.is_gone(Path(os.readlink(old / "permit"))):
                shutil.rmtree(old)
    home = Path(tempfile.mkdtemp(prefix=launch.local_prefix, dir=launch.data))
    try:
        (home / "permit").symlink_to(launch.permit)
        supervisor.run(str(home / "data"))
    finally:
        shutil.rmtree(home, ignore_errors=True)


def _main(storage: str) -> None:
    # sbatch --signal may send these to every step.
    for number in (signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, lambda *_: None)
    print(f"ports {free_ports(2)} {_time_syncs(storage):.0f}", flush=True)
    if (launch := _read_launch()) is not None:
        supervisor = _Supervisor(launch)
        if launch.local_prefix is None:
            supervisor.run(launch.data)
        else:
            _run_on_local_disk(supervisor, launch)
    _tell("stopped")


if __name__ == "__main__":
    try:
        _main(sys.argv[1])
    except _Revoked:
        say("a server ends, because another one has taken its place")
    except (EvershardError, OSError) as error:
        say(f"cannot run a server: {error}")
        sys.exit(1)
