"""Runs the commands of docs/operations/disaster-recovery.md, in the page's order, on real servers."""

import multiprocessing
import os
import pathlib
import re
import shutil
import signal
import subprocess
import time

import pytest
import torch
from torch import nn

import evershard as es
import evershard.torch as est

PAGE = (pathlib.Path(__file__).parents[3] / "docs/operations/disaster-recovery.md").read_text()


def blocks(heading):
    return re.findall(r"```sh\n(.*?)```", PAGE.split(f"\n## {heading}\n")[1].split("\n## ")[0], re.S)


@pytest.fixture
def shell(binary, tmp_path):
    def run(cluster, script, check=True, **variables):
        variables |= {"EVERSHARD_ENDPOINTS": ",".join(cluster.endpoints), "CKPT": (tmp_path / "target").as_uri()}
        env = dict(os.environ, PATH=f"{pathlib.Path(binary).parent}:{os.environ['PATH']}", **variables)
        done = subprocess.run(["bash", "-euc", script], env=env, input="", capture_output=True, text=True, timeout=120)
        assert not check or done.returncode == 0, done.stdout + done.stderr
        return done

    return run


def until(command, is_done=lambda done: done.returncode == 0):
    deadline = time.monotonic() + 90
    while not is_done(done := command()):
        assert time.monotonic() < deadline, done
        time.sleep(0.2)


def train(endpoints, host, steps, kill_at=None, name="ml", **options):
    """Returns the steps that it has trained, and the weights. `host` is the directory of the local state."""
    torch.manual_seed(0)
    model, trained = nn.Sequential(nn.Embedding(16, 4), nn.Linear(4, 1)), []
    with es.connect(endpoints) as cluster:
        options["harmless"] = ["trained"]
        with est.Run(cluster, name, model, es.SGD(lr=0.1), local=torch.optim.Adam, directory=host, **options) as run:
            for step in run.batches(range(steps)):
                if step == kill_at:
                    # This call commits the previous step, and waits until that is durable.
                    cluster.table(f"{name}.0").size()
                    os.kill(os.getpid(), signal.SIGKILL)
                run.model(torch.arange(16)).pow(2).mean().backward()
                run.optimizer.step()
                run.optimizer.zero_grad()
                trained.append(step)
        return trained, [one.tolist() for one in run.materialize().parameters()]


def train_until_killed(*arguments, **options):
    context = multiprocessing.get_context("forkserver")
    process = context.Process(target=train, args=arguments, kwargs=options, daemon=True)
    process.start()
    process.join(120)
    assert process.exitcode == -signal.SIGKILL


def test_a_corrupt_disk_and_then_a_lost_quorum(shell, tmp_path):
    inspect, set_aside = blocks("One lost or corrupt disk")
    status, recover, health, checkpoint = blocks("Lost quorum")
    with es.local(3, 2, str(tmp_path / "cluster")) as cluster:
        _, expected = train(cluster.endpoints, tmp_path / "a", 8, name="undisturbed")
        data = cluster.dir / "node-1/data"
        cluster.kill_node(1)
        (data / "identity").write_text("corrupt")
        found = shell(cluster, inspect, check=False, DATA=data)
        assert found.returncode == 1 and "identity" in found.stdout + found.stderr
        shell(cluster, set_aside, DATA=data)
        cluster.start_node(1)
        until(lambda: shell(cluster, health, check=False))

        # The rebuilt node is the survivor. Without node 3, it has every acknowledged push.
        cluster.kill_node(3)
        train_until_killed(cluster.endpoints, tmp_path / "a", 8, 5)
        cluster.kill_node(2)
        for node in (2, 3):
            shutil.rmtree(cluster.dir / f"node-{node}/data")
        cluster.start_node(2)  # One empty node starts before the recovery, and one after it.
        shown = shell(cluster, status, check=False, SURVIVOR=cluster.endpoints[0]).stdout
        shell(cluster, recover, SURVIVOR=cluster.endpoints[0], CLUSTER_ID=re.search(r"[\da-f-]{32,}", shown)[0])
        assert "UNSAFE RECOVERY" in (cluster.dir / "node-1/log").read_text()
        cluster.start_node(3)
        until(lambda: shell(cluster, health, check=False))
        assert train(cluster.endpoints, tmp_path / "a", 8) == ([5, 6, 7], expected)
        shell(cluster, checkpoint)
    with es.local(1, 1) as new:
        shell(new, blocks("Lost cluster")[-1], NAME="after-recovery", EVERSHARD_NAMESPACE="*")
        assert train(new.endpoints, tmp_path / "b", 8) == ([], expected)


def test_a_lost_cluster_with_and_without_its_archive(shell, tmp_path):
    listing, with_archive, without = blocks("Lost cluster")
    names = {"NAME": "nightly", "ARCHIVE": (tmp_path / "archive").as_uri()}
    with es.local(1, 2, server_args=["--archive", names["ARCHIVE"], "--archive-interval-ms=100"]) as old:
        train(old.endpoints, tmp_path / "a", 3)
        old.checkpoint((tmp_path / "target").as_uri(), "nightly")
        train_until_killed(old.endpoints, tmp_path / "a", 12, 9, mirror=False, resident=False)
        rows, clock = old.table("ml.0").pull(range(16)), old.jobs()[0]["workers"][0]["clock"]
        reach = with_archive.splitlines()[0]
        until(lambda: shell(old, reach, check=False, **names), lambda done: re.search(rf"ml.*\b{clock}\b", done.stdout))
        old.kill_node(1)
    with es.local(1, 1) as new:
        assert "nightly" in shell(new, listing).stdout
        shell(new, with_archive, **names)
        assert (new.table("ml.0").pull(range(16)) == rows).all()
        with pytest.raises(es.LocalStateLost):
            train(new.endpoints, tmp_path / "b", 12)
        with pytest.warns(Warning):
            assert train(new.endpoints, tmp_path / "b", 12, if_lost="continue")[0] == [9, 10, 11]

        shell(new, without, **names)
        _, expected = train(new.endpoints, tmp_path / "c", 12, name="undisturbed")
        assert train(new.endpoints, tmp_path / "c", 12) == (list(range(3, 12)), expected)
