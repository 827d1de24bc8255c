"""Servers in a long run: what makes them flush, and rows that have had billions of updates."""

import contextlib
from pathlib import Path

import numpy as np
import pytest
from conftest import CALM
from rolling_upgrade import Servers
from test_large_jobs import metrics, sgd, until

import evershard as es

IDS, ONES = np.arange(20_000), np.ones((20_000, 64), np.float32)
NO_TIMER = "--flush-interval-ms=600000"


@pytest.fixture
def node(binary, tmp_path):
    """One server, which flushes nothing by age."""
    with contextlib.closing(Servers(tmp_path)) as servers:
        servers.start(1, Path(binary), NO_TIMER, "--restart-seconds=3600")
        servers.endpoints = servers.urls[1]
        options = ["--shards=1", "--replicas=1", f"--node=1={servers.urls[1]}"]
        servers.ctl(Path(binary), "cluster", "init", *options)
        yield servers


def test_sigterm_flushes_unless_it_has_no_time(node, binary):
    def unflushed_after_restart(*flags):
        table.push(IDS, ONES)
        node.processes[1].terminate()
        assert node.processes[1].wait(60) == 0
        node.start(1, Path(binary), NO_TIMER, *flags)
        node.wait_for(1, "/readyz")
        until(lambda: "unflushed_log_bytes" in metrics(node.endpoints))
        return round(metrics(node.endpoints)["unflushed_log_bytes"] / ONES.nbytes)

    with es.connect(node.endpoints) as cluster:
        table = sgd(cluster, "t", 64)
        assert unflushed_after_restart("--stop-flush-seconds=0") == 0
        assert unflushed_after_restart() == 1
        assert (table.pull(IDS) == -2).all()


def test_removed_rows_cause_a_flush(node):
    with es.connect(node.endpoints) as cluster:
        table = sgd(cluster, "t", 64)
        table.push(IDS, ONES)
        table.remove(IDS[::2])
        until(lambda: metrics(node.endpoints)['disk_written_bytes_total{part="flush"}'])


def test_eviction_scans_do_not_keep_a_paused_shard_from_its_flush(binary):
    flags = [*CALM, "--flush-interval-ms=50", "--flush-log-factor=16", "--eviction-interval-ms=100"]
    with es.local(3, 1, server_args=flags) as cluster:
        table = sgd(cluster, "t", 64, eviction=es.Eviction(expire_seconds=86_400))
        table.push(IDS, ONES)
        table.push(IDS, ONES)
        until(lambda: 0 < metrics(*cluster.endpoints)["unflushed_log_bytes"] < 2**20)


def test_old_half_rows_learn_also_after_splits_and_restores(node, binary, tmp_path):
    ones, file, url = np.ones((1, 512), np.float32), tmp_path / "old.npz", (tmp_path / "backups").as_uri()
    np.savez(file, **{"t.ids": np.array([1], np.uint64), "t.vectors": ones, "t.steps": np.array([2**32 - 3])})

    def trained():
        """Each update is an eighth of a bf16 step, so a constant seed leaves most weights at 1."""
        table = cluster.table("t")
        table.load(str(file))
        for _ in range(64):
            table.push([1], ones / 2048)
        return table.pull([1])

    with es.connect(node.endpoints) as cluster:
        sgd(cluster, "t", 512, dtype="bf16")
        row = trained()
        assert np.median(row) == pytest.approx(1 - 64 / 2048, abs=0.005)

        node.processes[1].kill()
        node.processes[1].wait()
        node.start(1, Path(binary))
        np.testing.assert_array_equal(cluster.table("t").pull([1]), row)
        node.wait_for(1, "/readyz")
        node.ctl(Path(binary), "shard", "split", "0")
        until(lambda: len(cluster.routing()["shards"]) == 2)
        np.testing.assert_array_equal(trained(), row)
        cluster.checkpoint(url, "old")
        node.ctl(Path(binary), "checkpoint", "restore", "old", "--from", url, "--yes")
    with es.connect(node.endpoints) as cluster:
        np.testing.assert_array_equal(trained(), row)


@pytest.mark.filterwarnings("ignore")
def test_a_dropped_table_leaves_the_metrics(small, name):
    def has_series():
        return any(f'"{name}"' in series for series in metrics(*small.endpoints))

    sgd(small, name, 1, non_finite="skip_row").push([1], np.full((1, 1), np.nan, np.float32))
    until(has_series)
    small.drop_table(name)
    until(lambda: not has_series())
