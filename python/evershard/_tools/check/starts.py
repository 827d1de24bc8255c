"""Starts the script, waits until it pauses or ends, and kills all of its processes."""

from __future__ import annotations

import contextlib
import ctypes
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from evershard._sandbox import plan, sandbox
from evershard._sandbox.startup import evershard_test_files as files
from evershard._sandbox.startup import evershard_test_launchers as launchers
from evershard._tools.check.servers import LeaderKiller
from evershard.local import LocalCluster, local

STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
_POLL_SECONDS, _KILL_SECONDS = 0.05, 60.0
#: The summary of torchrun alone has 40.
_LOG_LINES = 100
_PR_SET_CHILD_SUBREAPER = 36

#: What a rank has written of one step. See _diagnostics/digests.py.
Step = dict[str, Any]


class Failed(Exception):
    """The check cannot be completed."""


class Start(NamedTuple):
    """What one start of the script has done."""

    #: By rank.
    steps: dict[int, list[Step]]
    #: By rank: the digests of the final model's parts.
    models: dict[int, dict[str, str]]
    #: The counts of steps after which every rank has committed the end of an epoch.
    committed_ends: set[int]
    #: Whether it has exited with status 0 before it was to be killed.
    has_ended: bool
    #: Any other status, with the end of its output.
    failure: str | None
    #: The values that its runs have named as changing and not kept.
    unkept: Sequence[str] = ()
    #: Its eviction rules that depend on timing.
    inexact: Sequence[str] = ()

    @property
    def shortest(self) -> list[Step]:
        return min(self.steps.values(), key=len, default=[])

    @property
    def longest(self) -> list[Step]:
        return max(self.steps.values(), key=len, default=[])


class Script:
    """The checked command."""

    def __init__(self, command: Sequence[str], timeout: float, shards: int):
        self.command, self.timeout, self._shards = command, timeout, shards
        #: What has become of each file that it has touched.
        self.files: dict[str, str] = {}

    @contextlib.contextmanager
    def trial(self, nodes: int = 1) -> Iterator[Trial]:
        """Provides an empty cluster, and restores the files afterwards."""
        # A process whose parent has died then stays a descendant. torchrun gives each rank a session of its own.
        ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, *map(ctypes.c_ulong, (1, 0, 0, 0)))
        root = Path(tempfile.mkdtemp(prefix="evershard-check-")).resolve()
        durability = "memory" if nodes == 1 else "fsync"
        try:
            cluster = local(nodes, self._shards, str(root / "cluster"), durability=durability)
            with cluster, sandbox.marking_descendants():
                yield Trial(self, root, cluster)
        finally:
            with _uninterrupted():
                _kill_descendants(spared=[])
                self._restore(root)

    def _restore(self, root: Path) -> None:
        outcomes = files.Journal(str(root)).restore() if (root / "files").exists() else {}
        self.files = {**outcomes, **self.files}
        if files.FAILED in outcomes.values():
            program = root / "startup" / Path(files.__file__).name
            raise Failed(f"some files could not be restored: remove the cause, and run `python {program}`")
        shutil.rmtree(root)


class Trial:
    """The starts of a script that share one cluster and one local state."""

    def __init__(self, script: Script, root: Path, cluster: LocalCluster):
        self._script, self._root, self._killer = script, root, LeaderKiller(cluster)
        self._environment = {**sandbox.create(root, cluster.endpoints), "PYTHONUNBUFFERED": "1"}

    def start(self, title: str, steps: int, pause: str = plan.FINAL, server_kills: Sequence[int] = ()) -> Start:
        """Kills the script at the last of `steps` steps, unless it ends before."""
        print(title, flush=True)
        command, output = self._script.command, Path(tempfile.mkdtemp(dir=self._root))
        (self._root / plan.FILE).write_text(json.dumps(plan.Plan(str(output), steps, pause, server_kills, os.getpid())))
        clusters = _children().get(os.getpid(), [])
        with open(output / "log", "wb") as log:
            try:
                launchers.check(command, str(self._root))
                streams: dict[str, Any] = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
                process = subprocess.Popen(command, env=self._environment, start_new_session=True, **streams)
                status = self._wait(process, output, steps)
            except OSError as error:
                raise Failed(f"cannot run {command[0]!r}: {error}") from None
            finally:
                _kill_descendants(spared=clusters)
        process.poll()
        failure = _with_log(f"has failed with status {status}", output) if status else None
        found = _read(output)
        if not found and (refusal := self._root / launchers.REFUSAL).exists():
            raise Failed(_with_log(refusal.read_text(), output))
        ends = [set(_lines(output / f"{rank}.ends")) for rank in found] or [set()]
        named = (_names(output, "unkept"), _names(output, "inexact"))
        return Start(found, _models(output), set.intersection(*ends), status == 0, failure, *named)

    def _wait(self, process: subprocess.Popen[bytes], output: Path, steps: int) -> int | None:
        """Returns the exit status, or None once all ranks have paused."""
        size, shown, changed, printed = 0, 0, time.monotonic(), time.monotonic()
        while (status := process.poll()) is None:
            paused = list(output.glob("*.paused"))
            if paused and str(len(paused)) == paused[0].read_text():
                return None
            self._killer.answer(output)
            now, before, size = time.monotonic(), size, sum(path.stat().st_size for path in output.glob("*.steps"))
            changed = now if size != before else changed
            if now - changed > (timeout := self._script.timeout):
                raise Failed(_with_log(f"the command has taken no step for {timeout:g} s (see --timeout)", output))
            if size != shown and now - printed > (1 if sys.stdout.isatty() else 10):
                print(f"  {min(map(len, _read(output).values()))} of {steps} steps", flush=True)
                shown, printed = size, now
            time.sleep(_POLL_SECONDS)
        return status


@contextlib.contextmanager
def _uninterrupted() -> Iterator[None]:
    """Postpones Ctrl-C."""
    received: list[int] = []
    handlers = {one: signal.signal(one, lambda number, _: received.append(number)) for one in STOP_SIGNALS}
    try:
        yield
    finally:
        for one, handler in handlers.items():
            signal.signal(one, handler)
    if received:
        signal.raise_signal(received[0])


def _with_log(problem: str, output: Path) -> str:
    lines = (output / "log").read_text(errors="replace").splitlines()[-_LOG_LINES:]
    return "\n    ".join([f"{problem}. Its output ended with:", *lines])


def _lines(path: Path) -> list[Any]:
    """Leaves out an unfinished line."""
    return list(map(json.loads, path.read_text().split("\n")[:-1])) if path.exists() else []


def _read(output: Path) -> dict[int, list[Step]]:
    return dict(sorted((int(path.stem), _lines(path)) for path in output.glob("*.steps")))


def _names(output: Path, suffix: str) -> list[str]:
    lines = (names for path in sorted(output.glob(f"*.{suffix}")) for names in _lines(path))
    return list(dict.fromkeys(name for names in lines for name in names))


def _models(output: Path) -> dict[int, dict[str, str]]:
    """The latest digest of each part."""
    found = {int(path.stem): _lines(path) for path in output.glob("*.model")}
    return {rank: {part: line[part] for line in lines for part in line} for rank, lines in found.items()}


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
