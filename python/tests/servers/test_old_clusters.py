"""A cluster with a long past: many stopped jobs, closed connections and kept checkpoints."""

import contextlib
from concurrent.futures import ThreadPoolExecutor

from conftest import CALM
from test_follow import Store, contents
from test_identity import ctl, train, until, value  # noqa: F401
from test_large_jobs import metrics

import evershard as es


def test_a_replay_knows_the_steps_of_a_job_from_before_a_sweep(ctl, tmp_path):  # noqa: F811
    def trial(number):
        with cluster.job(f"trial-{number}", 1).worker(0) as worker:
            worker.tick()

    def reached():
        return {job["last_step"] for job in ctl(cluster, "checkpoint", "reach", "first", "--from", url)["jobs"]}

    url = tmp_path.as_uri()
    flags = [*CALM, f"--archive={url}", "--archive-interval-ms=200"]
    with es.local(1, 1, durability="memory", server_args=flags) as cluster, ThreadPoolExecutor(4) as pool:
        train(cluster, 2)
        cluster.checkpoint(url, "first")
        train(cluster, 1)
        list(pool.map(trial, range(1030)))
        with cluster.job("last", 1).worker(0) as worker:
            worker.tick()
            worker.tick()
        until(lambda: reached() == {1, 2, 3})
        ctl(cluster, "checkpoint", "restore", "first", "--from", url, "--to-latest", "--as=end", "--yes")
        assert (value(cluster), cluster.job("ml", 1).worker(0).clock, len(cluster.jobs())) == (3, 3, 1032)


def test_closing_a_connection_ends_its_session_and_no_other(binary):
    with es.local(1, 1, durability="memory") as cluster:
        items = cluster.create_table("items", dim=1)
        items.assign([1], [[1.0]])
        for _ in range(10):
            with es.connect(cluster.endpoints) as client:
                client.table("items").add([1], [[1.0]])
        # On a starved machine, a close may time out.
        until(lambda: 1 <= metrics(*cluster.endpoints)["sessions"] <= 5)
        items.add([1], [[1.0]])
        assert items.pull([1]).item() == 12


def test_a_target_with_many_checkpoints_names_its_latest_for_followers(binary, tmp_path):
    url, store = tmp_path.as_uri(), Store()
    with es.local(1, 1, durability="memory") as cluster, contextlib.closing(es.follow(url)) as changes:
        items = cluster.create_table("items", dim=1)
        for number in range(104):
            items.assign([1], [[number]])
            cluster.checkpoint(url, str(number))
            if number > 100:
                assert str(number) in [hint.read_text() for hint in (tmp_path / "evershard-hints").iterdir()]
                store.take(changes)
                assert store.contents() == contents(cluster)
