"""The servers' half of the rendezvous backend: what a seat outlasts, whom it fences, and what operators see."""

import contextlib
import os
import signal
import threading
import time

import pytest
from processes import freeze
from teams import eventually, terminal
from test_dashboard import browser, count, dashboard, expect  # noqa: F401
from test_run_script_changes import loop, open_run

import evershard as es
from evershard import ctl

# ruff: noqa: F811
MARKUP = "<img src=x onerror=alert(1)>"


class Host:
    """A launcher without ranks, whose thread renews its lease and asks for every new round."""

    def __init__(self, cluster, number, label=None, lease_ms=3000):
        self._cluster = es.connect(cluster.endpoints)
        self._request = {"name": "job", "host": number, "label": label or f"host {number}", "seats": 2, "key": ""}
        self._request.update(command="", lease_ms=lease_ms, number=0, round=0, text="127.0.0.1:1", seen=0, wait_ms=0)
        self._request.update(layout="", requeues=0)
        self._is_silent = threading.Event()
        self._attend("ready")
        self._thread = threading.Thread(target=self._renew)
        self._thread.start()

    def _attend(self, action):
        self.standing = self._cluster._connection().attend_launch(action=action, **self._request)
        self._request.update(number=self.standing["number"], seen=self.standing["version"], wait_ms=200)
        if action == "ready" and self.standing["state"] == "running" and self.standing["seat"] is not None:
            self._request["round"] = self.standing["round"]

    def _renew(self):
        while not self._is_silent.is_set():
            self._attend("stay" if self.standing["round"] == self._request["round"] else "ready")

    def rank(self, round):
        """The connection of one of its ranks, once it runs this round."""
        eventually(lambda: self._request["round"] == round)
        cluster = es.connect(self._cluster.endpoints)
        cluster._connection().set_seat("job", self.standing["number"], round)
        return cluster

    def close(self):
        self._is_silent.set()
        self._thread.join()
        self._cluster.close()


@pytest.fixture
def start(enter):
    return lambda *arguments, **options: enter(contextlib.closing(Host(*arguments, **options)))


def test_operators_see_hosts_spares_and_takeovers(binary, browser, enter, start):
    def launch():
        return ctl.run(cluster, "run", "show", "run")["launch"]

    cluster = enter(es.local(1, 1, durability="memory"))
    first, second, _ = start(cluster, 1), start(cluster, 2, MARKUP), start(cluster, 3)
    with first.rank(1) as rank, open_run(rank) as run:
        loop(run)
    assert (launch()["hosts"], launch()["spares"]) == (["host 1", MARKUP], ["host 3"])
    assert [one["name"] for one in cluster.jobs()] == ["run"]

    second.close()
    eventually(lambda: launch()["hosts"] == ["host 1", "host 3"])
    first.close()
    eventually(lambda: launch()["state"] == "waiting for a host")
    takeovers = [(one["seat"], one["from"], one["cause"], one["to"]) for one in launch()["takeovers"]]
    assert takeovers == [(1, MARKUP, "fell silent", "host 3"), (0, "host 1", "fell silent", None)]
    shown = terminal(cluster, "run", "show", "run")
    assert all(text in shown for text in ("launch job: waiting for a host", "(vacant)", MARKUP, "fell silent"))
    health = ctl.run(cluster, "health")
    assert health["status"] == "healthy"
    assert 'launch "job" waits for a host: it has 1 of 2' in [one["text"] for one in health["findings"]]

    browser.get(dashboard(cluster, 1))
    expect(browser, ".hosts", "waiting for a host.* 1 of 2 hosts, 0 spares")
    expect(browser, ".hosts .detail", "onerror=alert.1.> fell silent; host 3 took over")
    assert count(browser, "body img") == 0


def test_a_replaced_hosts_ranks_change_nothing_and_a_restore_brings_back_no_seat(binary, enter, start, tmp_path):
    cluster = enter(es.local(1, 1, durability="memory"))
    first, second, spare = start(cluster, 1), start(cluster, 2), start(cluster, 3)
    stale = enter(first.rank(1))
    cluster.create_table("items", dim=2)
    with stale.job("ml", 1).worker(0) as worker:
        worker.tick()
    cluster.checkpoint(tmp_path.as_uri(), "before")
    first.close()
    replacement = enter(spare.rank(2))
    cluster.restore(tmp_path.as_uri(), "before")

    with replacement.job("ml", 1).worker(0) as worker:
        for harm, argument in ((stale.job("ml", 1).worker, 0), (stale.remove_job, "ml"), (stale.drop_table, "items")):
            with pytest.raises(es.Fenced, match='round 1 of launch "job"'):
                harm(argument)
        worker.tick()
    assert cluster.tables() == ["items"]
    assert [(host.standing["seat"], host.standing["round"]) for host in (spare, second)] == [(0, 2), (1, 2)]


def test_nobody_loses_a_seat_while_the_servers_have_no_quorum(binary, enter, start):
    cluster = enter(es.local(3, 1, durability="memory"))
    hosts = [start(cluster, number) for number in (1, 2, 3)]
    hosts[0].rank(1).close()
    leader = ctl.run(cluster, "status")["cluster"]["meta_leader"]
    frozen = [cluster.pid(node) for node in (1, 2, 3) if node != leader]
    try:
        for pid in frozen:
            freeze(pid)
        time.sleep(4)
    finally:
        for pid in frozen:
            os.kill(pid, signal.SIGCONT)
    hosts[1].close()
    hosts[2].rank(2).close()
    assert (hosts[2].standing["losses"], hosts[2].standing["seat"], hosts[0].standing["seat"]) == (1, 1, 0)
