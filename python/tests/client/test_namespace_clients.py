"""Namespaces in the Python client and evershardctl: handles, copies, checkpoint targets, quotas and tokens."""

from __future__ import annotations

import multiprocessing
import os
import pickle
import pty
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from conftest import CALM

import evershard as es
import evershard.torch as est
from evershard import ctl

IDS = np.arange(64)
ONES = np.ones((64, 2), np.float32)


@pytest.fixture(scope="module")
def shared(binary: str) -> Iterator[es.Cluster]:
    with es.local(3, 2, durability="memory", server_args=CALM) as cluster:
        yield cluster


@pytest.fixture
def team(shared: es.Cluster, name: str) -> Iterator[es.Cluster]:
    with join(shared, name) as cluster:
        yield cluster


def join(cluster: es.Cluster, namespace: str) -> es.Cluster:
    return es.connect(cluster.endpoints, namespace=namespace)


def items_of(cluster: es.Cluster) -> es.Table:
    return cluster.create_table("items", 2, es.SGD(lr=1.0))


def wait_until(condition: Callable[[], Any]) -> None:
    deadline = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.05)


def test_copies_keep_their_namespace(shared: es.Cluster, team: es.Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    items = items_of(team)
    monkeypatch.setenv("EVERSHARD_NAMESPACE", "elsewhere")
    assert es.connect(shared.endpoints).namespace == "elsewhere"
    assert pickle.loads(pickle.dumps(shared)).namespace == "default"
    child = multiprocessing.get_context("fork").Process(target=items.add, args=(IDS, ONES))
    child.start()
    child.join(30)
    assert (pickle.loads(pickle.dumps(items)).pull(IDS) == 1).all()
    assert [table["name"] for table in ctl.run(team, "table", "list")["tables"]] == ["items"]
    for invalid in ("", "Ads", "a/b"):
        with pytest.raises(es.InvalidArgument, match="namespace"):
            join(shared, invalid)


def test_handles_of_all_clients_follow_a_restore(team: es.Cluster, tmp_path: Path) -> None:
    items, bias = items_of(team), team.create_tensor("bias", 2)
    items.add(IDS, ONES)
    team.checkpoint(tmp_path.as_uri(), "one")
    other = join(team, team.namespace)
    theirs, their_bias, pickled = other.table("items"), other.tensor("bias"), pickle.dumps(items)
    for is_restored in (
        lambda: (theirs.pull(IDS) == 1).all(),
        lambda: theirs.size() == 64,
        lambda: len(theirs.export()[0]) == 64,
        lambda: theirs.top_k(ONES[:1], 1)[1].item() == 2,
        lambda: not other.pull_many([their_bias])[0].any(),
        lambda: pickle.loads(pickled).size() == 64,
    ):
        items.add(IDS + 1, ONES)
        bias.add(ONES[0])
        team.restore(tmp_path.as_uri(), "one")
        assert is_restored()
    with pytest.raises(es.UnknownTable):
        theirs.add(IDS, ONES)
    theirs.add(IDS, ONES)
    assert (items.pull(IDS) == 2).all()
    team.drop_table("items")
    items_of(team)
    with pytest.raises(es.UnknownTable):
        theirs.pull(IDS)


@pytest.mark.parametrize("staleness", [0, None])
@pytest.mark.parametrize("pulls", [False, True])
def test_a_worker_is_fenced_and_resumes(team: es.Cluster, tmp_path: Path, staleness: int | None, pulls: bool) -> None:
    items, job = items_of(team), team.job("ml", 1, staleness)

    def step(worker: es.Worker) -> None:
        if pulls:
            worker.pull(items, IDS)
        worker.push(items, IDS, -ONES)
        worker.tick(worker.cursor + b"x")

    with job.worker(0) as worker:
        step(worker)
    team.checkpoint(tmp_path.as_uri(), "one")
    worker = job.worker(0)
    step(worker)
    ctl.run(team, "checkpoint", "restore", "one", "--from", tmp_path.as_uri(), "--yes")
    with pytest.raises(es.Fenced):
        step(worker)
    with job.worker(0) as worker:
        assert worker.cursor == b"x"
        step(worker)
    assert (items.pull(IDS) == 2).all()


def test_modules_train_on_after_a_restore(team: es.Cluster, tmp_path: Path) -> None:
    model = est.Embedding(None, 2, table="items", cluster=team, optimizer=es.SGD(lr=1.0), initializer=es.Zeros())
    optimizer = est.Optimizer(model)
    est.include_tables(model, tmp_path)

    def step() -> float:
        optimizer.zero_grad()
        loss = model(torch.tensor([1])).sum()
        loss.backward()
        optimizer.step()
        return loss.item()

    step()
    state = model.state_dict()
    assert [step(), step()] == [-2, -4]
    team.restore(tmp_path.as_uri(), team.checkpoints(tmp_path.as_uri())[0]["name"])
    assert [step(), step()] == [-2, -4]
    model.load_state_dict(state)
    assert [step(), step()] == [-2, -4]


def test_a_fork_accepts_the_rate_from_before_a_scheduler(team: es.Cluster, tmp_path: Path) -> None:
    items = items_of(team)
    team._catalog.mark_scheduled([items])
    items.set_optimizer(es.SGD(lr=0.5))
    items.add(IDS, ONES)
    team.checkpoint(tmp_path.as_uri(), "one")
    with join(team, f"{team.namespace}-fork") as fork:
        fork.restore(tmp_path.as_uri(), "one", from_namespace=team.namespace)
        assert items_of(fork).size() == 64
        assert fork.checkpoints(tmp_path.as_uri()) == []


def test_pruning_spares_the_files_and_log_of_other_namespaces(binary: str, tmp_path: Path) -> None:
    url = tmp_path.as_uri()
    with es.local(1, 2, server_args=[*CALM, f"--archive={url}", "--archive-interval-ms=100"]) as default:
        ads, fork = join(default, "ads"), join(default, "fork")
        items = items_of(ads)
        items_of(default)
        with ads.job("ml", 1).worker(0) as worker:
            for step in range(4):
                worker.push(items, IDS, -ONES)
                worker.tick()
                if step == 0:
                    ads.checkpoint(url, "one")
        point = ["one", "--from", url, "--to-step"]
        # Waits until the log is archived.
        ctl.run(ads, "checkpoint", "replay", *point, "ml:4", "--as=four")
        default.checkpoint(url, "one")
        default.checkpoint(url, "two")
        prune = ["checkpoint", "prune", "--to", url, "--keep-last=1", "--archive", "--yes"]
        assert ctl.run(default, *prune)["removed"] == ["one"]
        ctl.run(fork, "checkpoint", "restore", *point, "ml:3", "--from-namespace=ads", "--yes")
        assert (fork.table("items").pull(IDS) == 3).all() and (items.pull(IDS) == 4).all()

        archived = list((tmp_path / "archive").rglob("*"))
        for checkpoint in ads.checkpoints(url):
            ads.delete_checkpoint(url, checkpoint["name"])
        assert ctl.run(fork, *prune)["kept"] == []
        assert not all(path.exists() for path in archived)
        ctl.run(default, "checkpoint", "verify", "two", "--from", url)


@pytest.mark.parametrize("staleness", [0, None])
def test_a_quota_refusal_loses_and_repeats_nothing(team: es.Cluster, staleness: int | None) -> None:
    items, ballast = items_of(team), team.create_table("ballast", 256)
    ballast.assign(np.arange(2000), np.ones((2000, 256)))
    ctl.run(team, "namespace", "set-quota", team.namespace, "--tables=2")
    ctl.run(team, "namespace", "set-quota", team.namespace, "--bytes=1MiB")
    quotas = {entry["name"]: entry["quota"] for entry in ctl.run(team, "namespace", "list")["namespaces"]}
    assert quotas[team.namespace] == {"bytes": 1 << 20, "tables": 2, "jobs": 0}
    expected = np.zeros_like(ONES)

    with team.job("ml", 1, staleness).worker(0) as worker:

        def step() -> int:
            applied = IDS
            try:
                worker.push(items, IDS, -ONES)
            except (es.TooLarge, es.PartialPush) as error:
                assert team.namespace in str(error)
                applied = getattr(error, "applied", IDS[:0])
            worker.tick()
            expected[applied] += 1
            return len(applied)

        wait_until(lambda: step() == 0)
        ballast.remove(np.arange(2000))
        wait_until(lambda: step() == len(IDS))
    np.testing.assert_array_equal(items.pull(IDS), expected)


def test_tokens_are_issued_and_listed(shared: es.Cluster, tmp_path: Path) -> None:
    def certs(line: str) -> Any:
        return ctl.run(shared, "certs", f"--dir={tmp_path}", *line.split())

    certs("init")
    certs("add-token ads --grant ads=admin --grant a.b=read --expires 2h")
    for flags in ("", "--grant *=read", "--grant a=read --grant a=admin", "--role read --expires 2001-01-01T00:00:00Z"):
        with pytest.raises(es.InvalidArgument):
            certs(f"add-token refused {flags}")
    assert certs("list-tokens")["tokens"][-1] == {
        "name": "ads",
        "role": None,
        "namespaces": {"ads": "admin", "a.b": "read"},
        "expires_at": pytest.approx(time.time() + 7200, abs=60),
        "expired": False,
    }


def test_lowering_the_replica_count_needs_a_confirmation(binary: str) -> None:
    keyboard, terminal = pty.openpty()
    with es.local(3, 1, server_args=CALM) as cluster, open(keyboard, "wb"), open(terminal, "rb"):

        def set_replicas(word: str, stdin: int, *flags: str) -> tuple[int, bool]:
            command = [ctl._program(), "--endpoints", cluster.endpoints[0], "cluster", "set-replicas", word, *flags]
            done = subprocess.run(command, stdin=stdin, capture_output=True, text=True, timeout=60)
            return done.returncode, "from 3 to 2" in done.stderr

        os.write(keyboard, b"n\nn\n")
        assert set_replicas("2", terminal) == (2, True)
        assert set_replicas("2", subprocess.DEVNULL) == (2, True)
        assert set_replicas("2", subprocess.DEVNULL, "--yes") == (0, True)
        assert set_replicas("3", terminal) == (0, False)
        assert set_replicas("--cancel", terminal) == (2, True)
        assert set_replicas("--cancel", subprocess.DEVNULL, "--yes") == (0, True)
