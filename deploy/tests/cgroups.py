"""Temporary control groups below this process's own, for systemd-nspawn."""

from __future__ import annotations

import os
import pathlib
import shlex

MOUNT = pathlib.Path("/sys/fs/cgroup")
#: The memory controller of cgroup v1. In v2, a group that has processes cannot give it to its children.
MEMORY = MOUNT / "memory"


class Cgroup:
    """Without a service manager outside, systemd-nspawn takes over the group that it starts in, and sets no limits."""

    def __init__(self, memory_limit: int | None = None) -> None:
        own = dict(line.split(":", 2)[1:] for line in pathlib.Path("/proc/self/cgroup").read_text().splitlines())
        mounts = {"": MOUNT}
        if not (MOUNT / "cgroup.procs").exists():
            mounts = {"": MOUNT / "unified", "name=systemd": MOUNT / "systemd"}
        if memory_limit:
            mounts["memory"] = MEMORY
        child = f"evershard-test-{os.urandom(4).hex()}"
        self._groups = {name: path / own[name].lstrip("/") / child for name, path in mounts.items() if path.exists()}
        for group in self._groups.values():
            group.mkdir()
        if "memory" in self._groups:
            (self._groups["memory"] / "memory.limit_in_bytes").write_text(str(memory_limit))
            (self._groups["memory"] / "memory.swappiness").write_text("0")

    def wrap(self, command: list[str]) -> list[str]:
        """A command that joins the group, and then becomes `command`."""
        steps = [f"echo $$ > {shlex.quote(str(group / 'cgroup.procs'))}" for group in self._groups.values()]
        return ["sh", "-ec", "\n".join([*steps, shlex.join(["exec", *command])])]

    def remove(self) -> None:
        for group in self._groups.values():
            for directory, _, _ in os.walk(group, topdown=False):
                os.rmdir(directory)
