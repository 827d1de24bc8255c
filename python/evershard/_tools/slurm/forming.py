"""Waits until a start's servers have formed their cluster, and says why if they cannot."""

from __future__ import annotations

import collections
import contextlib
import re
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from evershard._tools.slurm import node, say
from evershard._tools.slurm.post import Post
from evershard.cluster import Cluster
from evershard.errors import Corrupt, Unavailable

#: This includes the replay of the shards' logs.
_READY_SECONDS = 1800.0
#: From when all servers listen until the meta group has a leader. It has little to replay.
_MEETING_SECONDS = 120.0
_REMINDER_SECONDS = 60.0
_LOG_BYTES_MAX = 1 << 20


class Log:
    """What a server writes from now on."""

    def __init__(self, path: Path):
        self.path = path
        self._offset = path.stat().st_size if path.exists() else 0

    def read(self) -> str:
        with contextlib.suppress(OSError), open(self.path, "rb") as file:
            file.seek(self._offset)
            return file.read(_LOG_BYTES_MAX).decode(errors="replace")
        return ""


def await_cluster(
    connect: Callable[[], Cluster],
    endpoints: Sequence[str],
    posts: Sequence[Post],
    logs: Sequence[Log],
    check: Callable[[], None],
) -> Cluster:
    """Returns a connection once every shard has a leader. `check` may raise to end the wait."""
    began = said_at = unmet_since = time.monotonic()
    while True:
        has_met = False
        try:
            with contextlib.ExitStack() as stack:
                cluster = stack.enter_context(connect())
                has_met, problem = _find_problem(cluster, endpoints)
                if not problem:
                    stack.pop_all()
                    return cluster
        except Unavailable as error:
            problem = str(error)
        check()
        now = time.monotonic()
        texts = [one.read() for one in logs]
        _require_intact_majority(texts, logs)
        if has_met or not all(": started " in text for text in texts):
            unmet_since = now
        failed = [at for at, one in enumerate(posts) if one.has_ended or one.failures >= node.FAILURES_MAX]
        if 2 * len(failed) > len(posts):
            problem = f"server {failed[0] + 1} does not start: " + texts[failed[0]].strip().rpartition("\n")[2]
        elif now - unmet_since > _MEETING_SECONDS:
            problem += ". Check that the nodes reach each other on TCP ports from 20000 to 32000"
        elif now - began < _READY_SECONDS:
            if now - said_at > _REMINDER_SECONDS:
                said_at = now
                say(f"still waits for its servers: {problem}")
            time.sleep(0.5)
            continue
        raise Unavailable(f"the servers have not formed a cluster ({problem}): see {logs[0].path.parent}/server-*.log")


def _find_problem(cluster: Cluster, endpoints: Sequence[str]) -> tuple[bool, str]:
    """Also whether the meta group has a leader. Until a server has registered, clients would get its old address."""
    routing = cluster.routing()
    current = {one["id"] for one in routing["nodes"] if one["address"] == endpoints[one["id"] - 1]}
    if routing["meta_leader"] not in current or not routing["shards"]:
        return False, "the meta group has no leader"
    waiting = [shard["id"] for shard in routing["shards"] if shard["leader"] not in current]
    return True, f"the shards {waiting} have no leader" if waiting else ""


def _require_intact_majority(texts: Sequence[str], logs: Sequence[Log]) -> None:
    """A server with corrupt data keeps running, and waits for its peers to replace that."""
    pattern = r" ERROR .* replica quarantined: .* group=(\d+) .*reason=(.*)"
    found = [dict(re.findall(pattern, text)) for text in texts]
    for group, count in collections.Counter(group for reasons in found for group in reasons).items():
        if 2 * count > len(texts):
            log, reason = next((log, one[group]) for log, one in zip(logs, found) if group in one)
            raise Corrupt(
                f"the servers cannot form a cluster, because their data is corrupt ({reason}): see {log.path}, and "
                "restore a checkpoint under another --dir"
            )
