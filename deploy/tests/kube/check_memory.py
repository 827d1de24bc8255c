"""Servers whose memory limit is too small for a job's steps."""

from support import run, wait_for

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

    servers.upgrade(resources=memory("2Gi"))
    # A rollout would wait for each pod to be ready, while the others are still being killed.
    run("kubectl", "delete", "pods", *servers.pods())
    servers.wait_ready()
    counter.finish()
    assert not killed()
    servers.assert_intact()
