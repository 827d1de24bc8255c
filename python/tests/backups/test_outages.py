"""A checkpoint starts again by itself when a node that writes or coordinates it goes down."""

import os
import signal
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from processes import freeze
from teams import eventually

import evershard as es
from evershard import ctl

#: With these, the rows take some seconds to write, and a busy machine holds no election.
FLAGS = ["--checkpoint-bytes-per-second=1MiB", "--heartbeat-ms=100", "--election-min-ms=600", "--election-max-ms=1200"]
ROWS = np.random.default_rng(0).standard_normal((30_000, 64), np.float32)


@pytest.mark.parametrize("caller", ["client", "tool"])
@pytest.mark.parametrize("fault", ["kill", "freeze"])
@pytest.mark.parametrize("role", ["writer", "coordinator"])
def test_a_checkpoint_outlives_a_node(binary, tmp_path, role, fault, caller):
    url = tmp_path.as_uri()
    calls = {
        "client": lambda: cluster.checkpoint(url, "epoch"),
        "tool": lambda: ctl.run(cluster, "checkpoint", "create", f"--to={url}", "--name=epoch"),
    }
    with es.local(3, 6, durability="memory", server_args=FLAGS) as cluster, ThreadPoolExecutor() as pool:
        cluster.create_table("items", dim=64).assign(np.arange(len(ROWS)), ROWS)
        leader = ctl.run(cluster, "status")["cluster"]["meta_leader"]
        node = leader if role == "coordinator" else leader % 3 + 1
        pid = cluster.pid(node)
        saving = pool.submit(calls[caller])
        eventually(lambda: any((tmp_path / "files").iterdir()), (OSError, AssertionError))
        assert not saving.done()
        freeze(pid) if fault == "freeze" else cluster.kill_node(node)
        try:
            assert saving.result(120)["name"] == "epoch"
        finally:
            if fault == "freeze":
                os.kill(pid, signal.SIGCONT)
        assert ctl.run(cluster, "checkpoint", "verify", "epoch", f"--from={url}")["tables"][0]["rows"] == len(ROWS)
