"""Servers whose memory limit is too small for a job's steps."""

from support import wait_for

from .counter import Counter
from .rig import images


def memory(limit):
    return {"requests": {"cpu": "250m", "memory": limit}, "limits": {"memory": limit}}


def test_servers_that_are_killed_for_memory_lose_nothing_and_take_a_higher_limit(cluster, uninstalled, shared):
    def killed():
        statuses = [status for pod in servers.pods().values() for status in pod["status"]["containerStatuses"]]
        return sum(status["lastState"].get("terminated", {}).get("reason") == "OOMKilled" for status in statuses)

    servers = uninstalled
    servers.install(resources=memory("512Mi"))
    counter = Counter(cluster, shared, "large", images.WORKER, rows=96_000, restart_policy="OnFailure")
    wait_for("a majority to be killed", lambda: killed() >= 2, 300)

    before = servers.uids()
    servers.upgrade(resources=memory("2Gi"))
    wait_for("new pods", lambda: not before & servers.uids(), 300)
    counter.finish()
    assert not killed()
    servers.assert_intact()
