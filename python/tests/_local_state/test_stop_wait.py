"""Servers that get SIGTERM wait a bounded time for the local state of running workers."""

import os
import signal
import time

import torch

import evershard as es
import evershard.torch as est

LIMIT = 6


def terminate(cluster):
    """Returns a function that waits for the nodes to exit, and gives the seconds since the signal."""
    began = time.monotonic()
    for node in (1, 2, 3):
        os.kill(cluster.pid(node), signal.SIGTERM)

    def seconds():
        while list(cluster.dir.glob("node-*/pid")):
            assert time.monotonic() < began + 60, "the nodes did not stop"
            time.sleep(0.02)
        return time.monotonic() - began

    return seconds


def warned(cluster):
    return ["without the job's current local state" in log.read_text() for log in cluster.dir.glob("node-*/log")]


def test_servers_wait_for_the_upload_and_no_longer_than_their_limit(binary, tmp_path):
    layer = torch.nn.Linear(4, 1)
    with es.local(3, 2, durability="memory", server_args=["--stop-wait-seconds", str(LIMIT)]) as cluster:
        with cluster.job("job", 1, lease=60).worker(0) as worker:
            est.resume(worker, layer, directory=tmp_path / "first", mirror=False)
            worker.tick()
            stopped = terminate(cluster)
            time.sleep(2)
            torch.nn.init.constant_(layer.bias, 7)
            worker.tick()
        stopped()
        assert not any(warned(cluster))

        for node in (1, 2, 3):
            cluster.start_node(node)
        layer, worker = torch.nn.Linear(4, 1), cluster.job("job", 1, lease=60).worker(0)
        assert est.resume(worker, layer, directory=tmp_path / "second", mirror=False) == 2
        assert layer.bias.item() == 7
        worker.tick()
        stopped = terminate(cluster)
        # Without a reference, the worker stops as if it were killed, and its lease lasts.
        del worker
        assert stopped() >= LIMIT
        assert all(warned(cluster))
