"""Identifies a rank's process, so that another rank on its host can kill it when it is stopped."""

from __future__ import annotations

import contextlib
import os
import signal
from collections.abc import Iterable
from pathlib import Path

#: A process id and the text that identifies it. Ids alone are reused, and repeat on other hosts and in containers.
Process = tuple[int, str]
#: Positions in ``/proc/PID/stat``, counted from the field after the name.
_STATE, _START_TIME = 0, 19


def identify(pid: int) -> Process:
    """The text is empty outside torchrun, which is the launcher that waits 30 s for a stopped process."""
    launcher = [os.environ.get(name, "") for name in ("TORCHELASTIC_RUN_ID", "GROUP_RANK")]
    if not all(launcher):
        return pid, ""
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        return pid, " ".join([*launcher, boot, os.readlink(f"/proc/{pid}/ns/pid"), _fields(pid)[_START_TIME]])
    except OSError:
        return pid, ""


def is_stopped(pid: int) -> bool:
    """By a signal. A process that a debugger holds does not count."""
    try:
        return _fields(pid)[_STATE] == "T"
    except OSError:
        return False


def is_frozen(recorded: Process) -> bool:
    """Whether this rank's torchrun has started it, it is still the recorded process, and it is stopped."""
    pid, identity = recorded
    return bool(identity) and is_stopped(pid) and identify(pid)[1] == identity


def kill_stopped(recorded: Iterable[Process]) -> None:
    """Kills the frozen ones. A process that runs is left to torchrun's SIGTERM, because it may be uploading."""
    for pid, _ in filter(is_frozen, recorded):
        with contextlib.suppress(OSError):
            os.kill(pid, signal.SIGKILL)


def _fields(pid: int) -> list[str]:
    return Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].decode().split()
