"""Transfers that outlast the timeout of an attempt, 3 s, cross a slow link once."""

import contextlib
import socket
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest
import torch
from conftest import CALM
from rolling_upgrade import SUM, Servers
from test_packet_loss import LossyProxy
from torch import nn

import evershard as es
import evershard.torch as est
from evershard.job import step_of

IDS, DIM, SECONDS = np.arange(2048), 128, 5
#: Those of each table.
ROWS = np.random.default_rng(0).random((8, len(IDS), DIM), np.float32)
UP, DOWN = 0, 1


class Link(LossyProxy):
    """In each direction, its connections together need `SECONDS` for the `ROWS`."""

    def __init__(self, port):
        self._moved, self._free_at, self._lock = [0, 0], [0.0, 0.0], threading.Lock()
        super().__init__(port)

    @contextlib.contextmanager
    def carrying(self, way, times=1):
        before = self._moved[way]
        yield
        assert 1 <= (self._moved[way] - before) / ROWS.nbytes < 1.2 * times

    def _copy(self, source, target):
        way = UP if source in self._accepted else DOWN
        with contextlib.suppress(OSError):
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(1 << 16):
                with self._lock:
                    self._moved[way] += len(data)
                    start = max(self._free_at[way], time.monotonic() - 0.1)
                    end = self._free_at[way] = start + SECONDS * len(data) / ROWS.nbytes
                time.sleep(max(end - time.monotonic(), 0))
                target.sendall(data)
        with contextlib.suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)


def gradients(cluster):
    return [(cluster.create_table(f"t{at}", DIM, **SUM), IDS, rows) for at, rows in enumerate(ROWS)]


def plain_push_and_pull(cluster, link, _):
    items = gradients(cluster)
    with link.carrying(UP):
        cluster.push_many(items)
    with link.carrying(DOWN):
        assert np.array_equal(cluster.pull_many([item[:2] for item in items]), -ROWS)


def bsp_push_and_early_pull(cluster, link, _):
    items = gradients(cluster)
    with cluster.job("job", 1).worker(0) as worker, ThreadPoolExecutor(1) as pool:
        worker.tick()
        with link.carrying(UP), link.carrying(DOWN):
            worker.push_many_async(items)
            step = step_of(worker).handle.early_step()
            step.announce()
            tick = pool.submit(worker.tick)
            # A Run would hide a failure of this call, by pulling again after the commit.
            rows, _ = step.pull([(table._handle, IDS.view(np.uint64)) for table, *_ in items])
            tick.result()
    assert np.array_equal(np.reshape(rows, ROWS.shape), -ROWS)


def dense_tensors(cluster, link, _):
    tensors = [cluster.create_tensor(f"t{at}", rows.shape, **SUM) for at, rows in enumerate(ROWS)]
    with cluster.job("job", 1).worker(0) as worker, link.carrying(UP):
        worker.push_many(list(zip(tensors, ROWS)))
        worker.tick()
    with link.carrying(DOWN):
        assert np.array_equal(cluster.pull_many(tensors), -ROWS)


def local_state(cluster, link, home):
    """Stored rows have three bytes in each float. The node writes them to its advertised address, which is the link."""
    job, saved, loaded = cluster.job("job", 1), nn.Module(), nn.Module()
    for module in (saved, loaded):
        module.register_buffer("state", torch.zeros(ROWS.shape))
    with link.carrying(UP, 1 + 4 / 3), job.worker(0) as worker:
        est.resume(worker, saved, directory=home / "one host", mirror=True)
        saved.state += torch.from_numpy(ROWS)
        with link.carrying(UP):
            worker.tick()
    with link.carrying(DOWN, 4 / 3), job.worker(0) as worker:
        assert est.resume(worker, loaded, directory=home / "another host") == 1
    assert np.array_equal(loaded.state, ROWS)


PATHS = [plain_push_and_pull, bsp_push_and_early_pull, dense_tensors, local_state]


@pytest.fixture(scope="module")
def outcomes(binary, tmp_path_factory):
    """The paths mostly wait, so they run at the same time. Each has its own server and link."""

    def follow(node, path):
        with contextlib.closing(Link(servers.ports[node])) as link:
            servers.start(node, binary, f"--advertise={link.url}", *CALM)
            words = ["cluster", "init", "--shards=4", "--replicas=1", f"--node={node}={link.url}"]
            subprocess.run([Path(binary).with_name("evershardctl"), "--endpoints", link.url, *words], check=True)
            with es.connect(link.url, connect_timeout=60) as cluster:
                path(cluster, link, home)

    home = tmp_path_factory.mktemp("links")
    with contextlib.closing(Servers(home)) as servers, ThreadPoolExecutor(len(PATHS)) as pool:
        return {path: pool.submit(follow, node, path) for node, path in enumerate(PATHS, 1)}


@pytest.mark.parametrize("path", PATHS)
def test_the_bytes_cross_once(outcomes, path):
    outcomes[path].result()
