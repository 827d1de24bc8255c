"""Starts the script, waits until it pauses or ends, and kills all of its processes."""

from __future__ import annotations

import contextlib
import ctypes
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from evershard._check import sandbox
from evershard.local import local

_POLL_SECONDS, _KILL_SECONDS = 0.05, 60.0
#: The summary of torchrun alone has 40.
_LOG_LINES = 100
_PR_SET_CHILD_SUBREAPER = 36

#: What a rank has written of one step. See _run/opening/digests.py.
Step = dict[str, Any]


class Failed(Exception):
    """The check cannot be completed."""


class Start(NamedTuple):
    """What one start of the script has done."""

    #: By rank.
    steps: dict[int, list[Step]]
    #: False if it has ended by itself.
    was_killed: bool


class Trial:
    """The starts of a script that share one cluster and one local state."""

    def __init__(self, command: Sequence[str], timeout: float, directory: Path, endpoints: Sequence[str]):
        self._command, self._timeout, self._directory, self._endpoints = command, timeout, directory, endpoints

    def start(self, title: str, steps: int, commits_last: bool = True) -> Start:
        """Kills the script in the last of `steps` steps, unless it ends before."""
        print(title, flush=True)
        output = Path(tempfile.mkdtemp(dir=self._directory))
        plan = sandbox.Plan(list(self._endpoints), str(output), steps, commits_last, os.getpid())
        (self._directory / sandbox.PLAN).write_text(json.dumps(plan))
        environment = {key: value for key, value in os.environ.items() if key not in sandbox.HIDDEN}
        environment.update(EVERSHARD_ENDPOINTS=",".join(plan.endpoints), EVERSHARD_CONFIG=os.devnull)
        environment.update({sandbox.VARIABLE: str(self._directory), "PYTHONUNBUFFERED": "1"})
        clusters = _children().get(os.getpid(), [])
        with open(output / "log", "wb") as log:
            try:
                streams: dict[str, Any] = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
                process = subprocess.Popen(self._command, env=environment, start_new_session=True, **streams)
                problem = self._wait(process, output, steps)
            except OSError as error:
                raise Failed(f"cannot run {self._command[0]!r}: {error}") from None
            finally:
                _kill_descendants(spared=clusters)
        found = Start(_read(output), process.returncode is None)
        process.poll()
        if problem:
            lines = (output / "log").read_text(errors="replace").splitlines()[-_LOG_LINES:]
            raise Failed("\n    ".join([f"the command {problem}. Its output ended with:", *lines]))
        return found

    def _wait(self, process: subprocess.Popen[bytes], output: Path, steps: int) -> str | None:
        """Returns what has gone wrong."""
        size, shown, changed, printed = 0, 0, time.monotonic(), time.monotonic()
        while (status := process.poll()) is None:
            paused = list(output.glob("*.paused"))
            if paused and str(len(paused)) == paused[0].read_text():
                return None
            now, before, size = time.monotonic(), size, sum(path.stat().st_size for path in output.glob("*.steps"))
            changed = now if size != before else changed
            if now - changed > self._timeout:
                return f"has taken no step for {self._timeout:g} s (see --timeout)"
            if size != shown and now - printed > (1 if sys.stdout.isatty() else 10):
                print(f"  {min(map(len, _read(output).values()))} of {steps} steps", flush=True)
                shown, printed = size, now
            time.sleep(_POLL_SECONDS)
        return f"has failed with status {status}" if status else None


@contextlib.contextmanager
def trial(command: Sequence[str], timeout: float) -> Iterator[Trial]:
    # A process whose parent has died then stays a descendant. torchrun gives each rank a session of its own.
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, *map(ctypes.c_ulong, (1, 0, 0, 0)))
    with tempfile.TemporaryDirectory(prefix="evershard-check-") as name:
        directory = Path(name).resolve()
        with local(1, 1, str(directory / "cluster"), durability="memory") as cluster:
            yield Trial(command, timeout, directory, cluster.endpoints)


def _read(output: Path) -> dict[int, list[Step]]:
    """Leaves out an unfinished line."""
    paths = sorted(output.glob("*.steps"), key=lambda path: int(path.stem))
    return {int(path.stem): list(map(json.loads, path.read_text().split("\n")[:-1])) for path in paths}


def _kill_descendants(spared: list[int]) -> None:
    """Parents die first, so that no launcher replaces a rank."""
    deadline = time.monotonic() + _KILL_SECONDS
    while found := _descendants(spared):
        if time.monotonic() > deadline:
            raise Failed(f"the processes {found} are still there {_KILL_SECONDS:g} s after SIGKILL")
        for pid in found:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.kill(pid, signal.SIGKILL)
        time.sleep(_POLL_SECONDS)
        for pid in found:
            with contextlib.suppress(ChildProcessError):
                os.waitpid(pid, os.WNOHANG)


def _descendants(spared: list[int]) -> list[int]:
    children = _children()
    found = [pid for pid in children.get(os.getpid(), ()) if pid not in spared]
    for pid in found:
        found += children.pop(pid, ())
    return found


def _children() -> dict[int, list[int]]:
    children: dict[int, list[int]] = {}
    for pid in (int(name) for name in os.listdir("/proc") if name.isdigit()):
        with contextlib.suppress(OSError, IndexError):
            parent = int(Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[1])
            children.setdefault(parent, []).append(pid)
    return children
