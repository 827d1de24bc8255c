"""A schedule prunes the archive only when it is told to, and never what another target's checkpoint needs."""

import contextlib
import shutil

import numpy as np
import pytest
from teams import eventually

import evershard as es
from evershard import ctl

IDS = np.arange(1024)
MIB = 1 << 20


def test_the_archive_keeps_what_any_target_needs(tmp_path):
    archive, own, other = (tmp_path / name for name in ("archive", "own", "other"))
    flags, random = [f"--archive={archive.as_uri()}", "--archive-interval-ms=100"], np.random.default_rng(0)

    def size():
        return sum(path.stat().st_size for path in archive.rglob("*") if path.is_file())

    def findings():
        return str(ctl.run(cluster, "health")["findings"])

    def train(steps, since, prune_archive):
        """A step logs 1 MiB. Its checkpoint comes once that is archived."""
        with cluster.job("ml", 1, checkpoints=es.CheckpointEvery(own.as_uri(), steps=1000)).worker(0) as worker:
            for _ in range(steps):
                worker.push(table, IDS, random.standard_normal((len(IDS), 256), np.float32))
                worker.tick()
            clock = worker.clock
        eventually(lambda: reach(*since) == clock)
        schedule(clock, prune_archive)

    def schedule(clock, prune_archive):
        every = es.CheckpointEvery(own.as_uri(), steps=1, keep_last=1, prune_archive=prune_archive)
        cluster.job("ml", 1, checkpoints=every).worker(0).leave()
        eventually(lambda: [one["steps"]["ml"] for one in cluster.checkpoints(own.as_uri())] == [clock])

    def reach(name, target):
        return ctl.run(cluster, "checkpoint", "reach", name, "--from", target.as_uri())["jobs"][0]["last_step"]

    with es.local(nodes=1, shards=1, server_args=flags) as cluster:
        table = cluster.create_table("items", dim=256, optimizer=es.SGD(lr=0.1))
        with cluster.job("ml", 1).worker(0) as worker:
            worker.tick()
        schedule(1, prune_archive=False)
        train(20, ("ml-000001", own), prune_archive=False)
        eventually(lambda: "log that no checkpoint needs" in findings())

        cluster.checkpoint(other.as_uri(), "manual")
        train(4, ("manual", other), prune_archive=True)
        eventually(lambda: size() < 6 * MIB and "archive" not in findings(), (OSError, AssertionError))
        ctl.run(cluster, "checkpoint", "replay", "manual", "--from", other.as_uri(), "--to-step=ml:25")

        # It may only be unmounted.
        shutil.rmtree(other)
        with cluster.job("ml", 1).worker(0) as worker:
            worker.tick()
        eventually(lambda: "the archive is not pruned" in findings())
        assert size() > 4 * MIB


def test_health_names_what_pins_the_archive_and_one_command_frees_it(tmp_path):
    archive, own, once = (tmp_path / name for name in ("archive", "own", "once"))
    flags = [f"--archive={archive.as_uri()}", "--archive-interval-ms=100"]
    every = es.CheckpointEvery(own.as_uri(), steps=1, keep_last=1, prune_archive=True)

    def findings():
        worker.tick()
        return str(ctl.run(cluster, "health")["findings"])

    def size():
        return sum(path.stat().st_size for path in archive.rglob("*") if path.is_file())

    with es.local(nodes=1, shards=1, durability="memory", server_args=flags) as cluster:
        table = cluster.create_table("items", dim=256, optimizer=es.SGD(lr=0.1))
        cluster.checkpoint(own.as_uri(), "before-upgrade")
        cluster.checkpoint(once.as_uri(), "one-off")
        for _ in range(20):
            table.push(IDS, np.random.default_rng(0).standard_normal((len(IDS), 256), np.float32))
        with cluster.job("ml", 1, checkpoints=every).worker(0) as worker:
            eventually(lambda: "checkpoint before-upgrade at" in findings())
            assert "cluster schedule --archive-for schedules" in findings()
            shutil.rmtree(once)
            assert ctl.run(cluster, "cluster", "schedule", "--archive-for=schedules")["archive_for"] == "schedules"
            eventually(lambda: "archive" not in findings() and size() < 4 * MIB, (OSError, AssertionError))
        cluster.restore(own.as_uri(), "before-upgrade", tables=["items"])
        assert cluster.table("items").size() == 0


@pytest.mark.parametrize("rule", ["all", "schedules"])
def test_health_names_a_dead_job_that_pins_the_archive(tmp_path, rule):
    url = tmp_path.as_uri()
    every = es.CheckpointEvery(url, steps=1, keep_last=1, prune_archive=True)

    def findings():
        worker.tick()
        return [one["text"] for one in ctl.run(cluster, "health")["findings"]]

    with es.local(1, 1, durability="memory", server_args=[f"--archive={url}", "--archive-interval-ms=100"]) as cluster:
        ctl.run(cluster, "cluster", "schedule", f"--archive-for={rule}")
        with es.connect(cluster.endpoints, namespace="other") as other:
            job = other.job("trial", 1, lease=2, checkpoints=every)
            with contextlib.suppress(KeyboardInterrupt), job.worker(0) as trial:
                trial.tick()
                eventually(lambda: other.checkpoints(url))
                raise KeyboardInterrupt
            eventually(lambda: other.jobs()[0]["workers"][0]["state"] == "dead")
        table = cluster.create_table("items", dim=256, optimizer=es.SGD(lr=0.1))
        for _ in range(20):
            table.push(IDS, np.random.default_rng(0).standard_normal((len(IDS), 256), np.float32))
        with cluster.job("ml", 1, checkpoints=every).worker(0) as worker:
            eventually(lambda: any('until its dead job "other/trial" is removed' in text for text in findings()))
