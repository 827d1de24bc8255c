"""Checkpoints, restores and quotas act on one namespace."""

import json
import shutil
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from conftest import CALM
from teams import DIM, IDS, eventually, items, step, team, train

import evershard as es
from evershard import ctl


@pytest.fixture(scope="module")
def shared(binary, tmp_path_factory):
    archive = ["--archive", tmp_path_factory.mktemp("archive").as_uri(), "--archive-interval-ms=200"]
    with es.local(3, 2, durability="memory", server_args=[*CALM, *archive]) as cluster:
        yield cluster


@pytest.fixture
def connect(shared, name):
    clients = []

    def connect(suffix):
        clients.append(es.connect(shared.endpoints, namespace=f"{name}-{suffix}"))
        return clients[-1]

    yield connect
    for client in clients:
        client.close()


def health(cluster):
    certs, command = cluster.dir / "certs", [ctl._program(), "--endpoints", ",".join(cluster.endpoints), "health"]
    if certs.exists():
        command += ["--tls-ca", certs / "ca.crt", "--token-file", certs / "admin.token"]
    return subprocess.run(command, capture_output=True, text=True, check=False, timeout=60).stdout


def test_one_team_stalls_overflows_and_restores_while_the_other_keeps_its_bits(binary, small, name, tmp_path):
    url, stop, clocks = tmp_path.as_uri(), threading.Event(), [0]
    flags = [*CALM, f"--checkpoint-prefixes={url}"]
    with es.local(3, 4, tls=True, server_args=flags) as cluster, ThreadPoolExecutor(2) as pool:
        ads, feed = team(cluster, "ads"), team(cluster, "feed")
        ctl.run(cluster, "namespace", "set-quota", "ads", "--bytes", "100000")

        def undisturbed():
            table = items(feed)
            with feed.job("ml", 1, lease=60, checkpoints=es.CheckpointEvery(url, steps=10)).worker(0) as worker:
                while not stop.wait(0.02):
                    step(worker, table)
                    clocks.append(worker.clock)

        training = pool.submit(undisturbed)
        try:
            table, worker = items(ads), ads.job("ml", 1, staleness=None, lease=60).worker(0)
            worker.push(table, IDS, np.ones((len(IDS), DIM)))
            saving = pool.submit(ads.checkpoint, url, "good")
            eventually(lambda: 'worker 0 of job "ml"' in health(cluster))
            made = len(feed.checkpoints(url))
            eventually(lambda: len(feed.checkpoints(url)) > made + 1)
            assert not saving.done()
            worker.tick(cursor=b"saved")
            saving.result()
            saved = table.pull(IDS)
            with pytest.raises(es.EvershardError, match="namespace ads exceeds its quota"):
                for first in range(0, 10**6, 1000):
                    table.push(first + np.arange(1000), np.ones((1000, DIM)))
            assert "quota" in health(cluster)
            ads.restore(url, "good")
            with pytest.raises(es.Fenced):
                worker.tick()
            assert ads.job("ml", 1, staleness=None, lease=60).worker(0).cursor == b"saved"
            assert ads.table("items").size() == len(IDS) and np.array_equal(ads.table("items").pull(IDS), saved)
            assert [checkpoint["name"] for checkpoint in ads.checkpoints(url)] == ["good"]
            reached = clocks[-1]
            eventually(lambda: training.done() or clocks[-1] > reached + 5)
        finally:
            stop.set()
        training.result()
        with ads, feed, es.connect(small.endpoints, namespace=name) as alone:
            assert items(feed).pull(IDS).tobytes() == train(alone, clocks[-1])


def test_a_restore_and_a_fork_continue_exactly(connect, name, tmp_path):
    own, other, fork, url = connect("own"), connect("other"), connect("fork"), tmp_path.as_uri()
    at_5, others = train(own, 5), train(other, 3)
    own.checkpoint(url, "five")
    at_9 = train(own, 9)
    fork.restore(url, "five", from_namespace=f"{name}-own")
    assert (train(fork, 0), train(own, 0)) == (at_5, at_9)
    own.restore(url, "five")
    assert (train(own, 0), train(own, 9), train(fork, 9), train(other, 0)) == (at_5, at_9, at_9, others)
    own.create_table("newer", 1)
    with pytest.raises(es.Conflict, match='no table "newer"'):
        own.restore(url, "five")


def test_the_default_namespace_and_the_whole_cluster(binary, tmp_path):
    url = tmp_path.as_uri()
    with es.local(1, 2) as default, es.connect(default.endpoints, namespace="ads") as ads:
        at_2, at_3 = train(default, 2), train(ads, 3)
        default.checkpoint(url, "own")
        ctl.run(default, "checkpoint", "create", "--to", url, "--name=all", "--namespace=*")
        at_4, at_5 = train(default, 4), train(ads, 5)
        default.restore(url, "own")
        assert (train(default, 0), train(ads, 0), train(default, 4)) == (at_2, at_5, at_4)
        ads.restore(url, "all", from_namespace="*")
        assert (train(default, 0), train(ads, 0), train(ads, 5)) == (at_4, at_3, at_5)
        ctl.run(default, "checkpoint", "restore", "all", "--from", url, "--shards=3", "--yes", "--namespace=*")
        assert (train(default, 0), train(ads, 0)) == (at_2, at_3)


def test_a_point_in_time_comes_from_the_configured_archive(connect, tmp_path):
    own, other, url = connect("own"), connect("other"), tmp_path.as_uri()
    train(own, 2)
    # The second round starts from a restored job.
    for start in (2, 4):
        own.checkpoint(url, f"at-{start}")
        wanted, others = train(own, start + 2), train(other, start + 5)
        train(own, start + 4)
        ctl.run(own, "checkpoint", "restore", f"at-{start}", "--from", url, f"--to-step=ml:{start + 2}", "--yes")
        assert (train(own, 0), train(other, 0)) == (wanted, others)


def test_alternating_checkpoints_stay_incremental_and_hold_only_their_own_rows(connect, tmp_path):
    clients = {connect("small"): 2000, connect("large"): 20_000}
    url, random = tmp_path.as_uri(), np.random.default_rng(0)
    for client, count in clients.items():
        client.create_table("rows", 32).assign(np.arange(count), random.random((count, 32)))
    for turn in range(4):
        for client, count in clients.items():
            client.table("rows").remove([turn])
            done = client.checkpoint(url, f"turn-{turn}")
            assert 128 * count < done["bytes_total"] < 200 * count
            assert turn == 0 or done["bytes_added"] < 10 * count
    for client, count in clients.items():
        client.restore(url, "turn-2")
        assert sorted(client.table("rows").export()[0]) == list(range(3, count))


def test_a_chain_that_lost_a_file_starts_again(connect, tmp_path):
    own, url = connect("own"), tmp_path.as_uri()
    items(own).push(np.arange(5000), np.ones((5000, DIM)))
    own.checkpoint(url, "first")
    max(tmp_path.glob("**/files/*"), key=lambda file: file.stat().st_size).unlink()
    own.checkpoint(url, "second")
    own.restore(url, "second")
    assert own.table("items").size() == 5000


def test_a_stuck_worker_delays_a_checkpoint_but_no_other_job(shared, connect, tmp_path):
    own = connect("own")
    with ThreadPoolExecutor(1) as pool, own.job("notebook", 1, staleness=None, lease=60).worker(0) as stuck:
        train(own, 1)
        saving = pool.submit(own.checkpoint, tmp_path.as_uri(), "late")
        eventually(lambda: 'worker 0 of job "notebook"' in health(shared))
        rows = train(own, 10)
        assert not saving.done()
        stuck.tick()
        saving.result()
    train(own, 12)
    own.restore(tmp_path.as_uri(), "late")
    assert train(own, 0) == rows


def test_quotas_refuse_their_namespace_until_it_frees_something(shared, connect, name, tmp_path):
    own, other, ones = connect("own"), connect("other"), np.ones((1000, 8))
    table = own.create_table("rows", 8, es.SGD(lr=1))
    table.push(np.arange(1000), ones)
    own.job("first", 1).worker(0).leave()
    own.checkpoint(tmp_path.as_uri(), "large")
    ctl.run(shared, "namespace", "set-quota", f"{name}-own", "--bytes=20000", "--tables=1", "--jobs=1")
    assert "32000" in json.dumps(ctl.run(own, "namespace", "list"))
    refused = {
        "1 tables": lambda: own.create_table("more", 1),
        "1 jobs": lambda: own.job("second", 1).worker(0),
        "20000 bytes, with 32000": lambda: own.restore(tmp_path.as_uri(), "large"),
        "20000 bytes": lambda: table.push(np.arange(1000), ones),
    }
    for limit, attempt in refused.items():
        with pytest.raises(es.TooLarge, match=f"namespace {name}-own exceeds its quota of {limit}"):
            attempt()
    train(other, 2)
    table.remove(np.arange(500, 1000))
    eventually(lambda: table.push([0], ones[:1]) is None)
    assert table.pull([0, 1])[:, 0].tolist() == [-2, -1]


def test_ids_that_are_not_admitted_count_in_the_quota(shared, connect, name):
    table = connect("own").create_table("rows", 256, es.SGD(lr=1), admission=es.Admission(filter_freq=3))
    ctl.run(shared, "namespace", "set-quota", f"{name}-own", "--bytes=100000")
    gradients = np.ones((500, 256), np.float32)
    with pytest.raises((es.TooLarge, es.PartialPush), match="exceeds its quota"):
        for first in range(0, 10**6, 500):
            table.push(first + np.arange(500), gradients)
    assert table.size() == 0
    assert first >= 100_000 // 64


def test_rows_can_be_removed_on_a_low_disk(binary, tmp_path):
    with es.local(1, 2, str(tmp_path)) as cluster:
        items(cluster).push(IDS, np.ones((len(IDS), DIM)))
    mark = f"--disk-low-water-bytes={shutil.disk_usage(tmp_path).total}"
    with es.local(dir=str(tmp_path), server_args=[mark]) as cluster:
        eventually(lambda: "disk" in health(cluster))
        table = cluster.table("items")
        table.remove(IDS[:50])
        assert table.size() == len(IDS) - 50
        table.clear()
        assert table.size() == 0
