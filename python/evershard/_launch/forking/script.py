"""Runs the script again from its first line, in the same process, so that the launcher notices nothing."""

from __future__ import annotations

import contextlib
import json
import multiprocessing
import os
import signal
import subprocess
import sys
import sysconfig
import time
import types
from pathlib import Path
from typing import NamedTuple, NoReturn

from evershard._launch.heap import Heap
from evershard._step.threads import run_exit_handlers
from evershard.launch import from_environment

#: A server refuses variables with the usual prefix.
_CARRIED = "_EST_RERUN"
#: In ``/proc/self/stat``, the flag of a process that has executed nothing since its fork.
_PF_FORKNOEXEC = 0x40
#: For the head's programs to end, and for its exit handlers.
_TERM_SECONDS, _HANDLER_SECONDS = 5.0, 60


class Carried(NamedTuple):
    """What a parent keeps when its script runs again. See `Report` and `Progress`."""

    restarts: int
    is_restart: bool
    fruitless: int = 0


def take_carried() -> Carried:
    if text := os.environ.pop(_CARRIED, None):
        return Carried(*json.loads(text))
    restarts = from_environment().restart_count
    return Carried(restarts, restarts > 0)


def _inheritable() -> set[int]:
    found = set()
    with contextlib.suppress(OSError):
        for descriptor in map(int, os.listdir("/proc/self/fd")):
            with contextlib.suppress(OSError):
                if os.get_inheritable(descriptor):
                    found.add(descriptor)
    return found


def _working_directory() -> str:
    try:
        return os.getcwd()
    except OSError:
        return "."


#: Both are from the import, which is the closest that this package gets to the start of the process.
INHERITED = frozenset(_inheritable())
_DIRECTORY = _working_directory()


class Script:
    def __init__(self, objects: Heap):
        self._sources = {path: _version_of(path) for path in _source_files()}
        self._programs = objects.programs()
        self._has_temporary_cluster = objects.has_temporary_cluster()
        self._main: str | None = vars(sys.modules["__main__"]).get("__file__")

    @property
    def has_changed(self) -> bool:
        """Whether one of the source files that the head has loaded differs. Installed packages do not count."""
        return any(_version_of(path) != version for path, version in self._sources.items())

    @property
    def obstacle(self) -> str:
        """Why it cannot run again, as a clause. Empty if it can."""
        flags = int(Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()[6])
        if multiprocessing.parent_process() is not None or flags & _PF_FORKNOEXEC:
            return "the process has no command line of its own"
        if not (os.path.isfile(self._main) if self._main else "-c" in sys.orig_argv[1:]):
            return "the script is not in a file"
        if self._has_temporary_cluster:
            return "its es.local() has no dir=, and would lose the data"
        return ""

    def rerun(self, carried: Carried) -> NoReturn:
        """Ends the head as a launcher would, and starts with the first command line, environment and directory."""

        def execute(*_: object) -> NoReturn:
            signal.alarm(0)
            for stream in (sys.stdout, sys.stderr):
                with contextlib.suppress(OSError, ValueError, AttributeError, RuntimeError):
                    stream.flush()
            for descriptor in _inheritable() - INHERITED - {0, 1, 2}:
                os.set_inheritable(descriptor, False)
            try:
                os.chdir(self._first_directory())
                os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], environment)
            except OSError as error:
                os.write(2, f"restart_here() cannot run the script again ({error}): start it again\n".encode())
            os._exit(1)

        environment = _first_environment()
        environment[_CARRIED] = json.dumps(carried)
        environment["TORCHELASTIC_RESTART_COUNT"] = str(carried.restarts)
        with contextlib.suppress(OSError):
            if os.get_inheritable(0) and os.path.isfile("/proc/self/fd/0"):
                os.lseek(0, 0, os.SEEK_SET)
        self._end_programs()
        signal.signal(signal.SIGALRM, execute)
        signal.alarm(_HANDLER_SECONDS)
        run_exit_handlers()
        execute()

    def _first_directory(self) -> str:
        """Python has joined it with the script's relative path."""
        if self._main and sys.modules["__main__"].__spec__ is None:
            for argument in sys.orig_argv[1:]:
                if self._main == argument:
                    break
                if self._main.endswith(f"/{argument}"):
                    return self._main[: -len(argument)]
        return _DIRECTORY

    def _end_programs(self) -> None:
        """Those that the head has started, and would start again. One in a group of its own is meant to stay."""
        programs: list[subprocess.Popen[bytes] | multiprocessing.process.BaseProcess] = []
        programs += [one for one in self._programs if one.poll() is None and os.getpgid(one.pid) == os.getpgrp()]
        programs += multiprocessing.active_children()
        for program in programs:
            program.terminate()
        deadline = time.monotonic() + _TERM_SECONDS
        for program in programs:
            wait = program.wait if isinstance(program, subprocess.Popen) else program.join
            with contextlib.suppress(subprocess.TimeoutExpired):
                wait(max(deadline - time.monotonic(), 0))
            program.kill()


def _first_environment() -> dict[str, str]:
    """A script that has set the title of its process has overwritten that."""
    words = [os.fsdecode(word) for word in Path("/proc/self/environ").read_bytes().split(b"\0")[:-1]]
    if all("=" in word for word in words):
        return {name: value for name, _, value in (word.partition("=") for word in words) if name}
    return dict(os.environ)


def _source_files() -> set[str]:
    installed = tuple(sysconfig.get_path(name) + os.sep for name in ("stdlib", "purelib", "platlib"))
    # A lazy module would load itself if it were asked.
    modules = [one for one in list(sys.modules.values()) if type(one) is types.ModuleType]
    paths = [vars(one).get("__file__") for one in modules]
    return {path for path in paths if isinstance(path, str) and not path.startswith(installed)}


def _version_of(path: str) -> tuple[int, int] | None:
    try:
        status = os.stat(path)
    except OSError:
        return None
    return status.st_size, status.st_mtime_ns
