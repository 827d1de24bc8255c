"""How much memory a run's resident rows may take."""

from __future__ import annotations

import functools
import json
import socket

from evershard._local_state.team import Team
from evershard._run.start.memory import free_memory
from evershard._step.resident import Capacity

#: The default cache's share. A commit in flight may take as much again, in this process and in each local server.
_MEMORY_SHARE = 0.25


def agree(cache_bytes: int | None, team: Team) -> Capacity:
    """A collective. No rank's capacity exceeds the smallest one at the start, because all ranks hold the changed rows.

    The default shrinks when the script, the layers' copies or local servers take the memory later.
    """
    hosts = team.gather(socket.gethostname().encode())
    neighbors = hosts.count(hosts[team.rank])
    own = _share(neighbors, 0) if cache_bytes is None else int(cache_bytes)
    limit = min(json.loads(one) for one in team.gather(json.dumps(own).encode()))
    return functools.partial(_follow, limit, neighbors) if cache_bytes is None else lambda held: limit


def _follow(limit: int, neighbors: int, held: int) -> int:
    return min(limit, _share(neighbors, held))


def _share(neighbors: int, held: int) -> int:
    """Of the memory that is free or in the cache. The `neighbors` are the host's ranks, whose caches are alike."""
    return int(_MEMORY_SHARE * (free_memory() / neighbors + held))
