"""What a schedule, a prune and a replay may delete, which checkpoint is the newest, and restores at the limits."""

import concurrent.futures
import os
import time

import numpy as np
import pytest
from conftest import CALM
from teams import eventually

import evershard as es
from evershard import ctl


def names(cluster, url):
    return [entry["name"] for entry in cluster.checkpoints(url)]


def train(cluster, url, count):
    """Trains one step per scheduled checkpoint. Returns the name of the last."""
    schedule = es.CheckpointEvery(url, steps=1, keep_last=2)
    with cluster.job("ml", workers=1, checkpoints=schedule).worker(0) as worker:
        for _ in range(count):
            before = set(names(cluster, url))
            worker.tick()
            (made,) = eventually(lambda before=before: set(names(cluster, url)) - before)
    return made


def test_keep_last_follows_a_job_and_spares_all_that_is_not_its_own(binary, tmp_path):
    url = tmp_path.as_uri()
    paths = ["pruning/masks.pt", f"writing/run-{'0' * 32}.json", "manifests/pod.json", "files/notes#1"]
    foreign = [tmp_path / path for path in paths]
    for file in foreign:
        file.parent.mkdir()
        file.write_text("{}")
        os.utime(file, (1, 1))
    with es.local(1, 1, server_args=CALM) as first, es.local(1, 1, server_args=CALM) as second:
        first.create_table("items", dim=1).assign([1], [[1.0]])
        restored = train(first, url, 1)
        later = train(first, url, 1)
        first.close()  # While it runs, the restored schedule is paused.
        second.restore(url, restored)
        own = [train(second, url, 1) for _ in range(2)]
        eventually(lambda: names(second, url) == [later, *own])
        with pytest.raises(es.InvalidArgument, match="no checkpoint"):
            second.delete_checkpoint(url, "pod")
        with es.local(1, 1, server_args=CALM) as unrelated:
            last = train(unrelated, url, 3)
            eventually(lambda: names(unrelated, url)[:3] == [later, *own] and names(unrelated, url)[4:] == [last])
    assert all(file.exists() for file in foreign)


def test_a_replay_is_as_new_as_its_point_and_its_archive_can_be_pruned(binary, tmp_path):
    archive, url = tmp_path / "log", (tmp_path / "checkpoints").as_uri()
    flags = [*CALM, f"--archive={archive.as_uri()}", "--archive-interval-ms=100"]
    with es.local(1, 1, server_args=flags) as cluster:
        items = cluster.create_table("items", dim=1, optimizer=es.SGD(lr=1.0))
        cluster.checkpoint(url, "first")
        with cluster.job("ml", workers=1).worker(0) as worker:
            for step in range(9):
                worker.push(items, [0], [[-1.0]])
                worker.tick()
                if step == 5:
                    cluster.checkpoint(url, "step-6")
        for step in (8, 3):
            words = ["checkpoint", "replay", "first", "--from", url, "--to-step", f"ml:{step}"]
            ctl.run(cluster, *words, "--as", f"step-{step}")
        assert names(cluster, url) == ["first", "step-3", "step-6", "step-8"]
        assert list(es.follow(url, once=True))[-1].checkpoint == "step-8"

        eventually(lambda: list(archive.glob("archive/*/*1/*.log")))
        segments = set(archive.rglob("*.log"))
        cluster.checkpoint(url, "last")
        prune = ["checkpoint", "prune", "--to", url, "--keep-last", "1", "--yes"]
        with pytest.raises(es.EvershardError, match=f"--archive-url {archive.as_uri()}"):
            ctl.run(cluster, *prune, "--archive")
        assert names(cluster, url) == ["last"] and all(file.exists() for file in segments)
        ctl.run(cluster, *prune, "--archive-url", archive.as_uri())
        assert not all(file.exists() for file in segments)


def test_jobs_larger_than_a_log_entry_are_listed_and_restored(binary, tmp_path):
    url, workers, cursor = tmp_path.as_uri(), 530, bytes(16 << 10)
    with es.local(1, 1, durability="memory", server_args=CALM) as cluster:
        job = cluster.job("wide", workers=workers, staleness=None)
        for rank in range(workers):
            with job.worker(rank) as worker:
                worker.tick(cursor)
        cluster.checkpoint(url, "wide")
        assert ctl.run(cluster, "job", "list")
        with es.connect(cluster.endpoints, namespace="fork") as fork:
            for client in (cluster, fork):
                client.restore(url, "wide", from_namespace="default")
                with client.job("wide", workers=workers, staleness=None).worker(workers - 1) as worker:
                    assert worker.cursor == cursor


@pytest.mark.parametrize("waiting", [["a", "b", "c"], ["*"]])
def test_no_checkpoint_waits_for_the_workers_of_another_namespace(binary, tmp_path, waiting):
    url = tmp_path.as_uri()
    with es.local(1, 1, server_args=CALM) as cluster, concurrent.futures.ThreadPoolExecutor() as pool:
        clients = [es.connect(cluster.endpoints, namespace=name) for name in "abc"]
        stuck = [client.job("ml", workers=1, staleness=None).worker(0) for client in clients]
        cluster.create_table("items", dim=1).assign([1], np.ones((1, 1)))
        words = ["checkpoint", "create", "--to", url, "--name", "late"]
        late = [pool.submit(ctl.run, cluster, *words, namespace=name) for name in waiting]
        eventually(lambda: len(list(tmp_path.rglob("writing/*"))) == len(waiting))
        time.sleep(0.3)
        cluster.checkpoint(url, "prompt")
        assert not any(one.done() for one in late)
        for worker in stuck:
            worker.leave()
        assert [one.result()["name"] for one in late] == ["late"] * len(waiting)
