"""Writes the archives of test_interrupted_data.py. Usage: record_interrupted.py [CASE...]

It needs a build of 0.9.0 with the feature `failpoints`, because later servers do not run at old cluster versions:

    PYTHONPATH=$release EVERSHARD_BIN=$release/bin/evershard python python/tests/record_interrupted.py
"""

import contextlib
import json
import multiprocessing
import os
import signal
import subprocess
import sys
import tarfile
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from corpus.script import eventually
from test_interrupted_data import CHECKPOINT_STEPS, FIXTURES, FLAGS, OPTIMIZER, SHARDS, STEPS, ctl, ctl_command, train
from test_released_data import without_text_logs

import evershard as es

NODES = (1, 2, 3)
#: The failpoint at which each case is killed. Add cases at the end, because a case's position gives its ports.
CASES = {
    "split-6-copying": "split::after_first_round",
    "split-6-frozen": "split::after_last_rows",
    "split-6-swapped": "split::after_finish",
    "split-13-frozen": "split::before_finish",
    "restore-4-filled": "restore::filled",
    "restore-4-sealed": "restore::sealed",
    "restore-13-sealed": "restore::sealed",
    "tables-8-filled": "some_tables::filled",
    "tables-8-swapped": "some_tables::flipped",
    "step-6-published": "step::published",
    "step-6-partly-applied": "step::published",
    "step-7-published": "step::published",
    "step-7-partly-applied": "step::published",
}
SINGLE = "idle-12-single"
FIRST_PORT = 16000
#: A frozen node keeps its shards until the cluster is killed.
SLOW_ELECTIONS = ["--heartbeat-ms=200", "--election-min-ms=4000", "--election-max-ms=5000"]


def start(directory, version, base_port, nodes=NODES):
    """Starts `es.local` at an old cluster version. With "created", it leaves the initialization to `cluster init`."""
    endpoints = [f"http://127.0.0.1:{base_port + 2 * (node - 1)}" for node in nodes]
    settings = {"nodes": len(nodes), "shards": SHARDS, "replicas": len(nodes), "base_port": base_port}
    settings.update(durability="fsync", server_args=FLAGS, created=True)
    directory.mkdir()
    (directory / "dev.json").write_text(json.dumps(settings))
    (directory / "endpoints").write_text(",".join(endpoints))
    init = ctl_command(endpoints, "cluster", "init", f"--shards={SHARDS}", f"--cluster-version={version}")
    init += [f"--node={node}={url}" for node, url in zip(nodes, endpoints)] + [f"--replicas={len(nodes)}"]
    with ThreadPoolExecutor(1) as pool:
        pool.submit(eventually, lambda: subprocess.run(init, capture_output=True, timeout=60).returncode == 0)
        return es.local(dir=directory, server_args=[*FLAGS, *SLOW_ELECTIONS])


def begin(operation, cluster, checkpoints):
    """Starts the operation in another process, and returns that."""
    if operation == "step":
        ranks = multiprocessing.get_context("spawn").Process(target=train, args=(cluster.endpoints, STEPS + 1))
        ranks.start()
        return ranks
    restore = ["checkpoint", "restore", "early", "--from", checkpoints, "--yes"]
    words = {
        "split": ["shard", "split", "0"],
        "restore": [*restore, f"--shards={SHARDS - 1}"],
        "tables": [*restore, "--tables=items"],
    }
    return subprocess.Popen(ctl_command(cluster.endpoints, *words[operation]))


def record(case, work):
    operation, version, phase = case.split("-", 2)
    hold = work / "hold"
    checkpoints = (work / "checkpoints").as_uri()
    os.environ["EVERSHARD_FAILPOINTS"] = f"{CASES[case]}=hang@{hold}"
    base_port = FIRST_PORT + 10 * list(CASES).index(case)
    with start(work / "cluster", version, base_port) as cluster, contextlib.ExitStack() as clients:
        cluster.create_table("items", 2, OPTIMIZER, es.Zeros())
        train(cluster.endpoints, until=CHECKPOINT_STEPS)
        cluster.checkpoint(checkpoints, "early")
        train(cluster.endpoints, until=STEPS - 1 if phase == "copying" else STEPS)
        if phase == "partly-applied":
            for shard, node in enumerate(NODES):
                ctl(cluster, "shard", "transfer-leader", str(shard), f"--to={node}")
        hold.touch()
        clients.callback(begin(operation, cluster, checkpoints).kill)
        assert eventually(hold.with_suffix(".waits").exists, 60), f"no node has reached {CASES[case]}"
        if phase == "copying":  # The halves lack this step.
            train(cluster.endpoints, until=STEPS)
        routing = cluster.routing()
        assert routing["cluster_version"] == int(version), "the operation has raised the cluster version"
        if phase == "partly-applied":  # Every shard applies the step, except the one that the frozen node leads.
            frozen = next(node for node in NODES if node != routing["meta_leader"])
            os.kill(cluster.pid(frozen), signal.SIGSTOP)
            hold.unlink()
            time.sleep(1)
        for node in NODES:
            os.kill(cluster.pid(node), signal.SIGSTOP)
        for node in NODES:
            cluster.kill_node(node)
    pack(case, work, "cluster", "checkpoints")


def record_single_server(work):
    """The directory that the Slurm example of 0.7.0 left, for test_slurm.py."""
    with start(work / "cluster", 12, FIRST_PORT - 10, nodes=(1,)) as cluster:
        cluster.create_table("count", 1, es.SGD(lr=1.0)).push([0], [[-41.0]])
        cluster.kill_node(1)
    pack(SINGLE, work / "cluster" / "node-1", "data")


def pack(case, directory, *names):
    with tarfile.open(FIXTURES / f"{case}.tar.xz", "w:xz") as archive:
        for name in names:
            archive.add(directory / name, name, filter=without_text_logs)


if __name__ == "__main__":
    FIXTURES.mkdir(exist_ok=True)
    for name in sys.argv[1:] or [SINGLE, *CASES]:
        with tempfile.TemporaryDirectory() as scratch:
            if name == SINGLE:
                record_single_server(Path(scratch))
            else:
                record(name, Path(scratch))
        print(f"recorded {name}", flush=True)
