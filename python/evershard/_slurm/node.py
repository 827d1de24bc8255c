"""Supervises one server on a node of the job. servers.py runs this module through srun, and they talk over its pipes:

1. This process finds two free ports, and prints ``ports FIRST``.
2. It reads a line with a `Launch`, starts the server, and starts it again whenever it crashes.
3. It stops the server when its input ends.

With data on shared storage it also passes on SIGTERM, after which the server waits for the ranks' uploads. A server on
a local disk must instead outlast the ranks, for the last checkpoint.
"""

from __future__ import annotations

import json
import select
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

from evershard._slurm import end_with_parent, say
from evershard.binary import find_server
from evershard.errors import EvershardError
from evershard.local import free_ports

#: A server that exits after each of these pauses, without running for `_STEADY_SECONDS`, stays down.
_PAUSES_SECONDS = (1, 2, 4, 8)
_STEADY_SECONDS = 60.0
_POLL_SECONDS = 0.2
STOP_SECONDS = 120.0


class Launch(NamedTuple):
    flags: list[str]
    log: str
    #: The data directory, or with `is_local` the parent of a temporary one.
    data: str
    is_local: bool


class _Supervisor:
    def __init__(self, launch: Launch):
        self._launch = launch
        self._is_stopping = False
        signal.signal(signal.SIGTERM, self._on_sigterm)

    def run(self, data: str) -> int:
        failures = 0
        while True:
            began = time.monotonic()
            status = self._serve(data)
            if self._is_stopping:
                return 0
            failures = 0 if time.monotonic() - began > _STEADY_SECONDS else failures
            say(f"a server has ended with status {status}. The last line of {self._launch.log} is: {self._last_line()}")
            if failures == len(_PAUSES_SECONDS) or self._wait_for_stop(_PAUSES_SECONDS[failures]):
                return 1
            failures += 1

    def _on_sigterm(self, *_: object) -> None:
        self._is_stopping |= not self._launch.is_local

    def _wait_for_stop(self, seconds: float) -> bool:
        """The input has nothing more but its end."""
        if select.select([sys.stdin], [], [], seconds)[0]:
            self._is_stopping = True
        return self._is_stopping

    def _serve(self, data: str) -> int:
        with open(self._launch.log, "ab") as log:
            server = subprocess.Popen(
                [find_server(), "server", f"--data={data}", *self._launch.flags],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
                preexec_fn=end_with_parent,
            )
        try:
            while server.poll() is None and not self._wait_for_stop(_POLL_SECONDS):
                pass
            server.terminate()
            return server.wait(STOP_SECONDS)
        except subprocess.TimeoutExpired:
            server.kill()
            return server.wait()

    def _last_line(self) -> str:
        with open(self._launch.log, "rb") as log:
            log.seek(max(log.seek(0, 2) - 2000, 0))
            return log.read().decode(errors="replace").strip().rpartition("\n")[2]


def _main() -> int:
    # sbatch --signal may send this to every step.
    signal.signal(signal.SIGUSR1, lambda *_: None)
    print(f"ports {free_ports(2)}", flush=True)
    if not (line := sys.stdin.readline()):
        return 0
    launch = Launch(*json.loads(line))
    supervisor = _Supervisor(launch)
    if not launch.is_local:
        return supervisor.run(launch.data)
    Path(launch.data).mkdir(parents=True, exist_ok=True)
    data = tempfile.mkdtemp(prefix="evershard-", dir=launch.data)
    try:
        return supervisor.run(data)
    finally:
        shutil.rmtree(data, ignore_errors=True)


if __name__ == "__main__":
    try:
        sys.exit(_main())
    except (EvershardError, OSError) as error:
        say(f"cannot run a server: {error}")
        sys.exit(1)
