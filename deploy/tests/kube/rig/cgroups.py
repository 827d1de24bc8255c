"""Groups in every cgroup v1 hierarchy. They lie below this process's own, whose limits so cover the whole rig."""

import os
import pathlib


def below(path):
    """The directory of the group `path`, by hierarchy."""
    groups = {}
    for line in pathlib.Path("/proc/self/cgroup").read_text().splitlines():
        _, hierarchy, own = line.split(":", 2)
        if hierarchy:
            groups[hierarchy] = pathlib.Path("/sys/fs/cgroup", hierarchy.removeprefix("name="), own.lstrip("/"), path)
    return groups


def controllers():
    return {name for hierarchy in below("") for name in hierarchy.split(",")}


def create(path):
    """Its parent must exist."""
    groups = below(path)
    for group in groups.values():
        group.mkdir()
    # A new cpuset has no CPUs, and accepts no process.
    cpuset = groups["cpuset"]
    for setting in ("cpuset.cpus", "cpuset.mems"):
        (cpuset / setting).write_text((cpuset.parent / setting).read_text())
    return groups


def remove(path):
    """Removes a group with its children. Returns False while one of them has a process."""
    try:
        for group in below(path).values():
            for directory, _, _ in os.walk(group, topdown=False):
                os.rmdir(directory)
    except OSError:
        return False
    return True
