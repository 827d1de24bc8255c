"""Kills hosts and servers at each point of the mirror's protocol. Every start of the job is on a new host.

A step writes the number of its start to a row, and appends it to the local state. So a stale or older copy differs from
the rows. `EVERSHARD_TEST_JOB_SEEDS` selects other orders of the faults.
"""

import contextlib
import functools
import multiprocessing
import os
import random
import signal
import sys
from pathlib import Path

import pytest
from teams import eventually
from test_large_jobs import metrics
from test_torch_resume import Box
from test_whole_job import SEEDS

import evershard as es
import evershard.torch as est
from evershard._local_state import call
from evershard._local_state.store import Store
from evershard.job import step_of

HOST_POINTS = ("after begin", "before mirror", "after mirror", "after tick", "before upload")
SERVER_POINTS = ("received", "rows_written", "recorded")
LOST, FENCED, ROWS = 3, 4, 200


def train(endpoints, host, mark, steps, point, number):
    """Gets the signal `number` at `point`, which for those of a step is in the last one."""

    def reach(here):
        nonlocal point
        if here == point and (is_last or here == "after begin"):
            point = None
            signal.raise_signal(number)

    def around(method):
        return lambda *all: [reach(f"before {method.__name__}"), method(*all), reach(f"after {method.__name__}")][1]

    Store.begin, Store.mirror, Store.upload = map(around, (Store.begin, Store.mirror, Store.upload))
    cluster, box, is_last, call.HANDOVER_SECONDS = es.connect(endpoints, timeout=120), Box([]), False, 0
    table = cluster.create_table("marks", 1, es.SGD(lr=1.0))
    try:
        with cluster.job("job", 1, lease=60).worker(0) as worker:
            clock = est.resume(worker, box, directory=host, mirror=True)
            if table.pull(range(ROWS)).ravel().tolist() != box.state + [0] * (ROWS - clock):
                sys.exit(f"the state of clock {clock} is {box.state}")
            for step in range(steps):
                is_last = step == steps - 1
                worker.push(table, [clock + step], [[-float(mark)]])
                box.state.append(mark)
                worker.tick()
                reach("after tick")
    except es.LocalStateLost:
        sys.exit(LOST)
    except es.Fenced:
        sys.exit(FENCED)


class Site:
    def __init__(self, cluster, home, rng):
        self.cluster, self.home, self.rng, self.started = cluster, home, rng, []
        self.url, self.checkpoints = (home / "checkpoints").as_uri(), []

    def start(self, point=None, number=signal.SIGKILL, steps=None):
        mark, steps = len(self.started) + 1, self.rng.randint(2, 4) if steps is None else steps
        arguments = (self.cluster.endpoints, self.home / str(mark), mark, steps, point, number)
        self.started.append(multiprocessing.get_context("forkserver").Process(target=train, args=arguments))
        self.started[-1].start()
        return self.started[-1]

    def close(self):
        for process in self.started:
            process.kill(), process.join()

    def holders(self):
        pages = eventually(lambda: list(map(metrics, self.cluster.endpoints)), (OSError,))
        return [node for node, page in enumerate(pages, 1) if page["mirror_bytes"]]

    def settle(self):
        """Afterwards only the next start's node has a mirror."""
        assert status(self.start(steps=1)) == 0
        eventually(lambda: not self.holders())

    def lose_host(self, point="after tick", steps=None):
        assert status(self.start(point, steps=steps)) == -signal.SIGKILL

    def checkpoint(self):
        self.lose_host()
        # A successor that never begins saves the wait for the dead worker's lease.
        step_of(self.cluster.job("job", 1, lease=60).worker(0)).abandon()
        self.checkpoints.append(f"after-{len(self.started)}")
        assert not self.cluster.checkpoint(self.url, self.checkpoints[-1]).get("incomplete")

    def restore(self):
        self.cluster.restore(self.url, self.rng.choice(self.checkpoints))

    def wake_fenced_worker(self, point, restores):
        """Its successor has died at the clock of the copy that it was sending."""
        if restores:
            self.checkpoint()
        frozen = self.start(point, signal.SIGSTOP, steps=2)
        eventually(lambda: "State:\tT" in Path(f"/proc/{frozen.pid}/status").read_text())
        if restores:
            self.cluster.restore(self.url, self.checkpoints[-1])
        self.lose_host(steps=1 + restores)
        os.kill(frozen.pid, signal.SIGCONT)
        assert status(frozen) == FENCED

    def kill_server(self, point, is_host_lost):
        self.settle()
        if is_host_lost:
            self.lose_host()
        (self.home / point).touch()
        process = self.start("after tick" if point == "received" else None)
        eventually((waits := self.home / f"{point}.waits").exists)
        node = eventually(self.holders)[0]
        self.cluster.kill_node(node)
        (self.home / point).unlink(), waits.unlink(missing_ok=True)
        # Losing the host, and the node before its record, is the window that the guarantees state.
        is_lost = is_host_lost and point == "rows_written" and status(process) == LOST
        assert is_lost or status(process) == (-signal.SIGKILL if point == "received" else 0)
        self.cluster.start_node(node)
        if is_lost:
            self.restore()


def status(process):
    process.join(180)
    return process.exitcode


@pytest.mark.parametrize("seed", SEEDS)
def test_every_start_loads_the_state_of_its_rows(binary, tmp_path, monkeypatch, seed):
    monkeypatch.setenv("EVERSHARD_FAILPOINTS", ";".join(f"mirror::{at}=hang@{tmp_path / at}" for at in SERVER_POINTS))
    rng, fault = random.Random(seed), functools.partial
    with es.local(3, 1, timeout=120) as cluster, contextlib.closing(Site(cluster, tmp_path, rng)) as site:
        faults = [site.restore, *(fault(site.lose_host, point) for point in HOST_POINTS)]
        faults += [fault(site.wake_fenced_worker, point, False) for point in ("before mirror", "after mirror")]
        faults += [fault(site.wake_fenced_worker, rng.choice(HOST_POINTS[1:]), True)]
        faults += [fault(site.kill_server, point, False) for point in SERVER_POINTS]
        faults += [fault(site.kill_server, point, True) for point in SERVER_POINTS[1:]]
        for one in (site.checkpoint, *rng.sample(faults, len(faults)), site.settle):
            print(one)
            one()


def idle(endpoints, home):
    worker = es.connect(endpoints, timeout=120).job("job", 1, lease=60).worker(0)
    est.resume(worker, Box("state"), directory=home / "old")
    worker.tick()
    (home / "ready").touch()
    signal.pause()


def test_an_idle_worker_replaces_a_lost_mirror_and_a_stopping_node_stores_it(binary, tmp_path):
    with es.local(3, 1, server_args=["--stop-wait-seconds=5"], timeout=120) as cluster:
        with contextlib.closing(Site(cluster, tmp_path, None)) as site:
            process = multiprocessing.get_context("forkserver").Process(target=idle, args=(cluster.endpoints, tmp_path))
            process.start(), site.started.append(process)
            eventually((tmp_path / "ready").exists)
            for node in eventually(site.holders):
                cluster.kill_node(node), cluster.start_node(node)
            node = eventually(site.holders)[0]
            eventually(lambda: metrics(cluster.endpoints[node - 1])["mirror_received_bytes_total"])
        os.kill(cluster.pid(node), signal.SIGTERM)
        eventually(lambda: not (cluster.dir / f"node-{node}/pid").exists())
        with cluster.job("job", 1, lease=60).worker(0) as worker:
            assert est.resume(worker, box := Box(), directory=tmp_path / "new") == 1 and box.state == "state"
