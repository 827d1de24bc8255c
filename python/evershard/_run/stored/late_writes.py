"""Fences a start's writes before it has joined, and after its worker has ended.

They name the last worker of the start's rank. The servers refuse them once that rank is joined again or the job is
restored, so they never replace what a later start has trained.
"""

from __future__ import annotations

from evershard._evershard import Connection, Fence
from evershard.cluster import Cluster

_CLUSTER_VERSION_MIN = 16


class LateFences:
    """Keeps the last fence, because a new one opens a session."""

    def __init__(self, cluster: Cluster, cluster_version: int):
        self._cluster = cluster
        self._is_served = cluster_version >= _CLUSTER_VERSION_MIN
        self._last: tuple[Connection, str, Fence] | None = None

    def after(self, ticket: str) -> Fence | None:
        """For the worker that has this ticket. None on older servers."""
        if not self._is_served:
            return None
        native = self._cluster._connection()
        if self._last is None or self._last[:2] != (native, ticket):
            self._last = (native, ticket, Fence(native, f"{ticket}:late"))
        return self._last[2]

    def release(self) -> None:
        """Lets the session expire."""
        self._last = None
