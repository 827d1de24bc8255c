"""Kills the leaders of the throwaway cluster's shards, one at a time, while the script commits a step."""

from __future__ import annotations

import time
from pathlib import Path

from evershard import ctl
from evershard.errors import Unavailable
from evershard.local import LocalCluster

NODES = SHARDS = 3
#: From the ranks' release to each kill, so that the kills meet different phases of a commit.
_DELAYS_SECONDS = (0.0, 0.002, 0.006)
_RECOVERY_SECONDS = 120.0


class LeaderKiller:
    def __init__(self, cluster: LocalCluster):
        self._cluster = cluster
        self._killed: list[int] = []

    def answer(self, output: Path) -> None:
        """Serves the ranks that wait for a kill. See plan.py."""
        for request in output.glob("*.waiting"):
            if not request.with_suffix(".killed").exists():
                self._kill(request)

    def _kill(self, request: Path) -> None:
        """The last victim returns only now, so that the others had to take over."""
        if self._killed:
            self._cluster.start_node(self._killed[-1])
        leaders, number = self._leaders(), len(self._killed)
        node = leaders[number % len(leaders)]
        request.with_suffix(".ready").touch()
        time.sleep(_DELAYS_SECONDS[number % len(_DELAYS_SECONDS)])
        self._cluster.kill_node(node)
        request.with_suffix(".killed").touch()
        self._killed.append(node)
        print(f"  Killed server {node}, the leader of {leaders.count(node)} of {len(leaders)} shards", flush=True)

    def _leaders(self) -> list[int]:
        """The node of each shard's leader, once all replicas are back."""
        deadline = time.monotonic() + _RECOVERY_SECONDS
        while time.monotonic() < deadline:
            shards = ctl.run(self._cluster, "shard", "list")["shards"]
            roles = {replica["role"] for shard in shards for replica in shard["replicas"]}
            if roles == {"leader", "follower"} and all(shard["available"] and shard["leader"] for shard in shards):
                return [shard["leader"] for shard in shards]
            time.sleep(0.1)
        raise Unavailable(f"the throwaway cluster has not recovered in {_RECOVERY_SECONDS:g} s: use a less busy host")
