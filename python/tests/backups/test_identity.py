"""Copies, rollbacks and namesakes are not taken for their originals, on real servers."""

import contextlib
import json
import os
import pathlib
import re
import shutil
import signal
import subprocess
import sys
import time

import numpy as np
import pytest
from conftest import CALM

import evershard as es

IDS = np.arange(64)
RUNBOOK = pathlib.Path(__file__).parents[3] / "docs/operations/disaster-recovery.md"


@pytest.fixture
def ctl(binary):
    def run(cluster, *words, check=True):
        command = [pathlib.Path(binary).with_name("evershardctl"), "--endpoints", ",".join(cluster.endpoints)]
        done = subprocess.run([*command, *words, "--output=json"], capture_output=True, text=True, timeout=90)
        assert not check or done.returncode == 0, done.stderr
        return json.loads(done.stdout) if check else done.stdout + done.stderr

    return run


def until(condition, seconds=60):
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.1)


def free_ports(count):
    return sys.modules["evershard.local"].free_ports(count)


def train(cluster, steps, by=1.0, **options):
    items = cluster.create_table("items", dim=1, optimizer=es.SGD(lr=1.0))
    with cluster.job("ml", workers=1, **options).worker(0) as worker:
        for _ in range(steps):
            worker.push(items, IDS, np.full((len(IDS), 1), -by))
            worker.tick()


def value(cluster):
    (only,) = np.unique(cluster.table("items").pull(IDS))
    return only


def snapshot(cluster, nodes, to):
    for node in nodes:
        cluster.kill_node(node)
        shutil.copytree(cluster.dir / f"node-{node}/data", to / str(node))
    for node in nodes:
        cluster.start_node(node)


def roll_back(cluster, node, to):
    cluster.kill_node(node)
    shutil.rmtree(cluster.dir / f"node-{node}/data")
    shutil.copytree(to / str(node), cluster.dir / f"node-{node}/data")
    cluster.start_node(node)


def test_copied_disks_are_refused_rebuilt_or_cloned(binary, ctl, tmp_path):
    schedule = es.CheckpointEvery((tmp_path / "target").as_uri(), steps=1000)
    with es.local(3, 2, str(tmp_path / "production"), server_args=CALM) as cluster:
        train(cluster, 3, checkpoints=schedule)
        snapshot(cluster, (1, 2, 3), tmp_path)
        train(cluster, 4)

        def replicas():
            shards = cluster.routing()["shards"]
            return {replica["replica"] for shard in shards for replica in shard["replicas"] if replica["node"] == 3}

        # The peers remember the new start once it is ready.
        until(lambda: '"status": "healthy"' in ctl(cluster, "health", check=False))
        before = replicas()
        roll_back(cluster, 3, tmp_path)
        until(lambda: "was rolled back" in ctl(cluster, "health", check=False))

        port = free_ports(6)
        copy = [binary, "server", "--node-id=2", f"--data={tmp_path / '2'}", f"--listen=127.0.0.1:{port}"]
        refused = subprocess.run([*copy, f"--http=127.0.0.1:{port + 1}"], capture_output=True, text=True, timeout=60)
        assert refused.returncode != 0 and "is a copy of node 2" in refused.stderr
        until(lambda: "a copy of node 2" in ctl(cluster, "health", check=False))
        until(lambda: before.isdisjoint(replicas()))

        script = re.search(r"### A staging cluster\n.*?```sh\n(.*?)```", RUNBOOK.read_text(), re.S)[1]
        path = f"{pathlib.Path(binary).parent}:{os.environ['PATH']}"
        variables = dict(os.environ, COPY=str(tmp_path), PORT=str(port), PATH=path)
        shell = subprocess.Popen(["bash", "-ec", script], env=variables, start_new_session=True)
        try:
            assert shell.wait(timeout=90) == 0
            with es.connect(f"http://127.0.0.1:{port}") as staging:
                train(staging, 1, by=100, checkpoints=schedule)
                assert (value(staging), value(cluster)) == (103, 7)
                assert ctl(staging, "status")["cluster"]["id"] == "staging"
                assert "this cluster is a clone" in ctl(staging, "job", "show", "ml", check=False)
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGKILL)


def test_a_new_cluster_refuses_an_old_client(binary):
    port = free_ports(2)
    with es.local(1, 1, base_port=port) as old:
        client = es.connect(old.endpoints, timeout=2)
        train(old, 1)
        items, group = client.table("items"), old.routing()["shards"][0]["group"]
    with client, es.local(1, 1, base_port=port) as new:
        train(new, 2)
        for call in (lambda: items.pull(IDS), lambda: items.add([0], [[1.0]]), lambda: client.drop_table("items")):
            with pytest.raises(es.EvershardError, match="another cluster"):
                call()
        assert value(new) == 2
        assert new.routing()["shards"][0]["group"] != group, "older clients name only the group"


def test_backups_keep_the_two_histories_of_a_rollback_apart(ctl, tmp_path):
    url = (tmp_path / "target").as_uri()

    def last_step(name):
        return ctl(cluster, "checkpoint", "reach", name, "--from", url)["jobs"][0]["last_step"]

    flags = [f"--archive={url}", "--archive-interval-ms=100"]
    with es.local(1, 2, str(tmp_path / "disks"), server_args=flags) as cluster:
        train(cluster, 1)
        cluster.checkpoint(url, "shared")
        snapshot(cluster, [1], tmp_path)
        train(cluster, 2)
        lost = cluster.create_table("lost", dim=1)
        cluster.checkpoint(url, "abandoned")
        train(cluster, 2)
        until(lambda: last_step("shared") == 5)
        roll_back(cluster, 1, tmp_path)
        with es.connect(cluster.endpoints) as again:
            again.create_table("namesake", dim=1)
            with pytest.raises(es.EvershardError, match="rolled back"):
                lost.pull(IDS)
            train(again, 20, by=10)
            again.checkpoint(url, "current")
            train(again, 2, by=10)
        until(lambda: last_step("current") == 23)
    for name, expected in (("shared", 5), ("current", 221)):
        with es.local(1, 1) as cluster:
            refusal = ctl(cluster, "checkpoint", "replay", "shared", "--from", url, "--to-step=ml:9", check=False)
            assert "steps 1 to 5" in refusal
            ctl(cluster, "checkpoint", "restore", name, "--from", url, "--to-latest", f"--as={name}-end", "--yes")
            assert value(cluster) == expected
            order = [entry["name"] for entry in cluster.checkpoints(url)]
    assert order == ["shared", "abandoned", "shared-end", "current", "current-end"]


def test_a_schedule_touches_only_its_own_job_in_one_cluster(ctl, tmp_path):
    url = (tmp_path / "target").as_uri()
    schedule = es.CheckpointEvery(url, steps=1, keep_last=1)

    def steps(cluster):
        return [entry["steps"]["ml"] for entry in cluster.checkpoints(url)]

    with es.local(1, 1) as production, es.local(1, 1) as drill:
        train(production, 3, checkpoints=schedule)
        until(lambda: steps(production) == [3])
        name = production.checkpoints(url)[0]["name"]
        ctl(drill, "checkpoint", "restore", name, "--from", url, "--no-schedules", "--yes")
        assert url not in ctl(drill, "job", "show", "ml", check=False)
        drill.restore(url, name)
        train(drill, 5)
        until(lambda: "is paused" in ctl(drill, "health", check=False))
        assert steps(production) == [3]
    with es.local(1, 1) as requeued:
        requeued.restore(url, name)
        train(requeued, 1, checkpoints=schedule)
        until(lambda: steps(requeued) == [4], seconds=25)
        requeued.remove_job("ml")
        for expected in ([4, 1], [4, 2]):
            train(requeued, 1, checkpoints=schedule)
            until(lambda expected=expected: steps(requeued) == expected)


def test_a_copy_with_the_same_id_and_schedule_spares_a_stopped_original_which_then_rests(ctl, tmp_path):
    target, flags = tmp_path / "target", ["--cluster-id=pinned"]
    schedule = es.CheckpointEvery(target.as_uri(), steps=1, keep_last=1)

    def steps():
        return [entry["steps"]["ml"] for entry in production.checkpoints(schedule.url)]

    def has_stopped():
        with contextlib.suppress(FileNotFoundError, json.JSONDecodeError):
            return [json.loads(claim.read_text())["jobs"] for claim in target.glob("schedules/*.json")] == [[]]

    with es.local(1, 1, server_args=flags) as production:
        train(production, 1, checkpoints=schedule)
        until(lambda: steps() == [1] and has_stopped())
        name = production.checkpoints(schedule.url)[0]["name"]
        with es.local(1, 1, server_args=flags) as drill:
            drill.restore(schedule.url, name)
            assert "restored from another cluster" in ctl(drill, "health", check=False)
            for expected in ([1, 2], [1, 3]):
                train(drill, 1, checkpoints=schedule)
                until(lambda expected=expected: steps() == expected)
            assert ctl(drill, "health")["status"] == "healthy"
        production.kill_node(1)
        shutil.rmtree(target)
        production.start_node(1)
        time.sleep(1.5)
        assert name in ctl(production, "job", "show", "ml", check=False)
        assert ctl(production, "health")["status"] == "healthy" and not target.exists()


def test_the_only_replica_returns_after_a_start_without_its_volume(binary, ctl, tmp_path):
    with es.local(3, 3, server_args=CALM) as cluster:
        ctl(cluster, "cluster", "set-replicas", "1", "--yes")
        until(lambda: not any(ctl(cluster, "cluster", "rebalance", "--dry-run")[key] for key in ("running", "planned")))
        train(cluster, 3)
        snapshot(cluster, [3], tmp_path)
        cluster.kill_node(3)
        shutil.rmtree(cluster.dir / "node-3/data")
        cluster.start_node(3)
        until(lambda: any(len(shard["replicas"]) == 2 for shard in cluster.routing()["shards"]))
        roll_back(cluster, 3, tmp_path)
        until(lambda: all(len(shard["replicas"]) == 1 for shard in cluster.routing()["shards"]))
        assert value(cluster) == 3


def test_a_schedule_deletes_the_files_of_its_failed_attempt(ctl, tmp_path):
    url, files = tmp_path.as_uri(), tmp_path / "files"
    files.touch()
    with es.local(1, 1) as cluster:
        train(cluster, 1, checkpoints=es.CheckpointEvery(url, steps=1))
        until(lambda: "failed" in ctl(cluster, "health", check=False))
        files.unlink()
        files.mkdir()
        leftover = files / f"{'0' * 32}.run"
        leftover.touch()
        until(lambda: cluster.checkpoints(url))
    assert not leftover.exists()
