"""Adding and killing the nodes of a `LocalCluster`."""

import os
import signal
import time
from urllib.parse import urlsplit

import numpy as np
import pytest
from processes import freeze

import evershard as es
from evershard.local import _free

IDS = np.arange(256)
ONES = np.ones((256, 2), np.float32)


def wait_for_replica(cluster, node):
    deadline = time.monotonic() + 60
    while not any(replica["node"] == node for shard in cluster.routing()["shards"] for replica in shard["replicas"]):
        assert time.monotonic() < deadline, f"node {node} got no replica"
        time.sleep(0.05)


def test_an_added_node_gets_replicas_and_is_controlled_like_the_others(binary, tmp_path):
    with es.local(3, 4, str(tmp_path), timeout=60.0) as cluster:
        table = cluster.create_table("sums", 2, es.SGD(lr=1.0), es.Zeros())
        table.push(IDS, ONES)
        with pytest.raises(es.EvershardError, match=r"could not add a node.*--zone"):
            cluster.add_node(zone="two words")
        assert cluster.add_node() == 4
        endpoints = cluster.endpoints
        assert len(endpoints) == 4
        wait_for_replica(cluster, 4)

        pid = cluster.pid(4)
        cluster.kill_node(4)
        table.push(IDS, ONES)
        cluster.start_node(4)
        assert cluster.pid(4) != pid

    with es.local(3, 4, str(tmp_path), timeout=60.0) as cluster:
        assert cluster.endpoints == endpoints
        np.testing.assert_array_equal(cluster.table("sums").pull(IDS), -2 * ONES)
        assert cluster.add_node(zone="b") == 5


@pytest.mark.parametrize("reaped", [True, False])
def test_a_killed_node_has_released_its_ports(binary, reaped):
    with es.local(3, 1) as cluster:
        try:
            if not reaped:
                freeze(cluster.process.pid)
            for node, endpoint in enumerate(cluster.endpoints, 1):
                port = urlsplit(endpoint).port
                assert not _free(port)
                cluster.kill_node(node)
                assert _free(port) and _free(port + 1)
        finally:
            os.kill(cluster.process.pid, signal.SIGCONT)
