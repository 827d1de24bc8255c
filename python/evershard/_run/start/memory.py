"""How much memory this process can still take."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

_CGROUPS = Path("/sys/fs/cgroup")


def free_memory(cgroups: Path = _CGROUPS) -> int:
    """In bytes: what the host has available, or less if a control group of this process leaves less."""
    host = _fields(Path("/proc/meminfo")).get("MemAvailable:")
    found = [os.sysconf("SC_AVPHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") if host is None else 1024 * host]
    for directory, limit, usage, cache in _groups(cgroups):
        # The limit is "max" if there is none.
        with contextlib.suppress(OSError, ValueError):
            used = int((directory / usage).read_text()) - _fields(directory / "memory.stat").get(cache, 0)
            found.append(max(int((directory / limit).read_text()) - used, 0))
    return min(found)


def _groups(root: Path) -> list[tuple[Path, str, str, str]]:
    """This process's groups and their parents, each with the names of its limit, its usage and its page cache."""
    groups = []
    with contextlib.suppress(OSError):
        for _, controllers, path in (line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines()):
            own = Path(path.lstrip("/"))
            for part in (own, *own.parents):
                if not controllers:
                    groups.append((root / part, "memory.max", "memory.current", "inactive_file"))
                elif "memory" in controllers.split(","):
                    names = ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_inactive_file")
                    groups.append((root / "memory" / part, *names))
    return groups


def _fields(path: Path) -> dict[str, int]:
    with contextlib.suppress(OSError):
        return {words[0]: int(words[1]) for words in map(str.split, path.read_text().splitlines())}
    return {}
