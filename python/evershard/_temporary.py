"""The temporary clusters of this host.

The owner of each binds an abstract socket with the cluster's id. So every process that can reach the cluster finds the
mark, and the mark ends with the owner.
"""

from __future__ import annotations

import socket

_marks: dict[str, socket.socket] = {}


def _address(cluster_id: str) -> str:
    return f"\0evershard-temporary-{cluster_id}"


def add_temporary(cluster_id: str) -> None:
    _marks[cluster_id] = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    _marks[cluster_id].bind(_address(cluster_id))


def remove_temporary(cluster_id: str) -> None:
    if mark := _marks.pop(cluster_id, None):
        mark.close()


def is_temporary(cluster_id: str) -> bool:
    """Whether a process of this host has started the cluster without a directory, so it ends with this host."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as probe:
        return probe.connect_ex(_address(cluster_id)) == 0
