"""Data written by release 0b40d03 opens whole and trains on to the same bits.

released/0b40d03.tar.xz holds the data directories of three nodes killed with SIGKILL (flushed rows and a log tail),
a base and an incremental checkpoint, the log archive, and the values that the release computed. `record` wrote it:

    release=$EVERSHARD_CACHE/release-0b40d03    # built by scripts/test-upgrade.sh
    PYTHONPATH=$release EVERSHARD_BIN=$release/bin/evershard python python/tests/test_released_data.py

Never record it with a later build.
"""

import json
import subprocess
import tarfile
import tempfile
import time
from pathlib import Path

import numpy as np
import pytest

import evershard as es

FIXTURE = Path(__file__).parent / "released" / "0b40d03.tar.xz"
# Data directories store the nodes' addresses, so only one test can open them at a time. No other test uses these ports.
BASE_PORT = 19700
FLAGS = ["--log-segment-bytes", str(1 << 20)]
IDS = np.array([0, 2**64 - 1, *range(1, 200)], np.uint64)
TABLES = {
    "adam": {"optimizer": es.Adam(lr=0.01), "initializer": es.Normal(std=0.1)},
    "ftrl": {"optimizer": es.FTRL(lr=0.1)},
    "ruled": {
        "optimizer": es.Adagrad(lr=0.1),
        "admission": es.Admission(filter_freq=3),
        "eviction": es.Eviction(max_rows=10_000),
    },
}


def train(cluster, steps):
    """Continues the job from its stored cursor. Returns the row counts and the bits of every value."""
    tables, dense = [cluster.table(name) for name in TABLES], cluster.tensor("dense")
    with cluster.job("job", workers=1, staleness=0).worker(0) as worker:
        first = int(worker.cursor or 0)
        for step in range(first, first + steps):
            ids = IDS[step % 3 :: 2]
            grads = ((np.arange(len(ids) * 4).reshape(-1, 4) * (step + 1)) % 17 - 8).astype("f4") / 8
            for table in tables:
                worker.push(table, ids, grads)
            worker.push(dense, grads[:5])
            worker.tick(cursor=b"%d" % (step + 1))
    values = np.concatenate([*(table.pull(IDS) for table in tables), dense.pull()])
    return np.append([table.size() for table in tables], values.view(np.uint32))


@pytest.fixture
def released(binary, tmp_path):
    subprocess.run(["tar", "-xf", FIXTURE, "-C", tmp_path], check=True)
    return tmp_path


def assert_continues(cluster, released):
    np.testing.assert_array_equal(train(cluster, 0), np.load(released / "stored.npy"))
    np.testing.assert_array_equal(train(cluster, 3), np.load(released / "continued.npy"))


def test_data_directories(released):
    with es.local(dir=released / "cluster", server_args=FLAGS) as cluster:
        assert_continues(cluster, released)


def test_an_incremental_checkpoint(released):
    with es.local(1, 3, server_args=FLAGS) as cluster:
        cluster.restore((released / "checkpoints").as_uri(), "increment")
        assert_continues(cluster, released)


def test_a_base_checkpoint_and_the_log_archive(binary, released):
    with es.local(1, 2, server_args=FLAGS) as cluster:
        checkpoints = (released / "checkpoints").as_uri()
        command = [Path(binary).with_name("evershardctl"), "--endpoints", cluster.endpoints[0], "checkpoint", "replay"]
        command += ["base", "--from", checkpoints, "--to-step", "job:5", "--as", "replayed"]
        subprocess.run(command, check=True, timeout=120)
        cluster.restore(checkpoints, "replayed")
        assert_continues(cluster, released)


def record(work):
    checkpoints = (work / "checkpoints").as_uri()
    flags = [*FLAGS, "--archive", checkpoints, "--archive-interval-ms", "100"]
    with es.local(3, 2, work / "cluster", base_port=BASE_PORT, server_args=flags) as cluster:
        for name, definition in TABLES.items():
            cluster.create_table(name, dim=4, **definition)
        cluster.create_tensor("dense", (5, 4), optimizer=es.SGD(lr=0.1, momentum=0.9))
        train(cluster, 3)
        cluster.checkpoint(checkpoints, "base")
        time.sleep(12)  # Every replica flushes. After the restart none does, so the changes stay in the log.
    with es.local(dir=work / "cluster", server_args=[*flags, "--flush-interval-ms", "3600000"]) as cluster:
        cluster.table("adam").remove(IDS[5:9])
        cluster.table("adam").push(IDS[20:30], np.ones((10, 4)), encoding="bf16")
        np.save(work / "stored.npy", train(cluster, 2))
        time.sleep(2)  # For the archive.
        for node in (1, 2, 3):
            cluster.kill_node(node)
    settings = work / "cluster" / "dev.json"
    settings.write_text(json.dumps({**json.loads(settings.read_text()), "server_args": FLAGS}))

    def without_text_logs(member):
        name = Path(member.name).name
        return None if member.isfile() and (name in ("log", "dev.log", "pid") or name.startswith("LOG")) else member

    with tarfile.open(FIXTURE, "w:xz") as archive:
        # Packed before the next checkpoint flushes the log tail.
        archive.add(work / "cluster", "cluster", filter=without_text_logs)
        with es.local(dir=work / "cluster", server_args=FLAGS) as cluster:
            np.testing.assert_array_equal(train(cluster, 0), np.load(work / "stored.npy"))
            cluster.checkpoint(checkpoints, "increment")
            np.save(work / "continued.npy", train(cluster, 3))
        for name in ("checkpoints", "stored.npy", "continued.npy"):
            archive.add(work / name, name)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        record(Path(scratch))
