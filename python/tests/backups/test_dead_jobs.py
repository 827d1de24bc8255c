"""Jobs that have lost their hosts: they restore themselves, block no backups, and are shown as dead."""

import contextlib
import json
import os
import socket
import sys
import threading
import time
import warnings
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import forks
import pytest
import test_health
import torch
import torch.distributed as dist
from teams import eventually
from test_run import APART, IDS, RULE, Crash, team, weights  # noqa: F401
from test_run_script_changes import new_model, open_run
from test_torch_resume import Box, crash

import evershard as es
import evershard.torch as est
from evershard import ctl
from evershard._local_state import call
from evershard._local_state.store import Record
from evershard._run.ranks import peers, watchdog
from evershard._run.stored.membership import Membership
from evershard.job import step_of

# ruff: noqa: F811

EVERY = 4


@pytest.fixture(autouse=True)
def no_handover(monkeypatch):
    for name in ("HANDOVER_SECONDS", "LIVE_HANDOVER_SECONDS"):
        monkeypatch.setattr(call, name, 0)


def train(cluster, home, host, dies_at=None, has_scheduler=True, **options):
    """Returns the steps that it has trained, and the weights. The only checkpoint is of step `EVERY`."""
    url, steps = (home / "checkpoints").as_uri(), []
    options = {"checkpoints": es.CheckpointEvery(url, steps=EVERY), "if_lost": "restore", "mirror": False, **options}
    options["resident"] = False
    with contextlib.suppress(Crash), open_run(cluster, directory=home / host, harmless=["steps"], **options) as run:
        scheduler = torch.optim.lr_scheduler.ExponentialLR(run.optimizer, 0.8) if has_scheduler else None
        if "dense" in options:
            run.model(IDS)
        for step in run.batches(range(7)):
            if dies_at and run.step == EVERY and options["checkpoints"]:
                eventually(lambda: cluster.checkpoints(url))
            if run.step == dies_at:
                crash(run.optimizer.worker)
                raise Crash
            run.model(IDS[step + run.rank :]).pow(2).mean().backward()
            run.optimizer.step(), run.optimizer.zero_grad(), scheduler and scheduler.step()
            steps.append(step)
        return steps, weights(run.materialize()).tolist()


def calm(cluster, home, **options):
    return train(cluster, home, "calm", name="calm", checkpoints=None, **options)[1]


def clocks(cluster):
    return {job["name"]: job["workers"][0]["clock"] for job in cluster.jobs()}


@pytest.mark.parametrize("mode", [{}, {**APART, "staleness": 0, "distributed": False}])
def test_a_run_restores_itself_after_each_loss(team, tmp_path, capsys, mode):
    def start(*arguments, **options):
        with es.connect(team.endpoints, namespace=team.namespace) as new:
            return train(new, tmp_path, *arguments, **mode, **options)

    start("a", 6), start("b", 5), start("c", 6)
    assert start("c") == ([6], calm(team, tmp_path, **mode))
    said = capsys.readouterr().err
    assert "'run-000001' of clock 4, so it repeats 2 steps" in said and "so it repeats 1 step\n" in said


def test_a_restore_keeps_the_launches_since_its_checkpoint(team, tmp_path):
    train(team, tmp_path, "a", 5), train(team, tmp_path, "a", 6, launch_id="late"), train(team, tmp_path, "b", 5)
    assert train(team, tmp_path, "b", fresh=True, launch_id="late")[0] == [5, 6]


def test_a_checkpoint_of_an_earlier_stage_warns_and_gets_the_new_rule(team, tmp_path):
    late = {"stage": "late", "rule": es.SGD(lr=0.01), "has_scheduler": False}
    train(team, tmp_path, "a", 5), train(team, tmp_path, "a", 6, **late)
    with es.connect(team.endpoints, namespace=team.namespace) as new, pytest.warns(es.StateWarning, match="before st"):
        found = train(new, tmp_path, "b", **late)[1]
    train(team, tmp_path, "calm", EVERY, name="calm", checkpoints=None)
    assert found == calm(team, tmp_path, **late)


def main(endpoints, namespace, home):
    def join_late(member, join=Membership.join_restored):
        time.sleep(member.rank)
        return join(member)

    rank, home = int(os.environ["RANK"]), Path(home)
    warnings.simplefilter("error", UserWarning)
    call.HANDOVER_SECONDS = call.LIVE_HANDOVER_SECONDS = 0
    dist.init_process_group("gloo", f"file://{home}/store", rank=rank, world_size=2)
    cluster = es.connect(endpoints, namespace=namespace)
    expected = calm(cluster, home)
    train(cluster, home, f"lost-{rank}", 6, lease=60), dist.barrier()
    peers.POLL_SECONDS = watchdog.GRACE_SECONDS = 0.1
    Membership.join_restored = join_late
    assert train(cluster, home, f"new-{rank}", lease=60) == ([4, 5, 6], expected)


def test_ranks_restore_together(team, tmp_path):
    environments = [{"GLOO_SOCKET_IFNAME": "lo", "RANK": rank} for rank in "01"]
    done = forks.run_together([__file__, ",".join(team.endpoints), team.namespace, tmp_path], environments, 120)
    assert [one.returncode for one in done] == [0, 0], "\n".join(one.stderr for one in done)


def test_a_train_token_restores_beside_a_split_and_another_job(binary, tmp_path):
    def train_other():
        table = admin.create_table("items", 1, es.SGD(lr=1.0))
        with admin.job("other", 1, lease=60).worker(0) as worker:
            while not stop.wait(0.02):
                worker.push(table, range(64), [[-1.0]] * 64), worker.tick()
            assert worker.clock and (table.pull(range(64)) == worker.clock).all()

    def split():
        eventually(lambda: admin.job("run", 1).describe()["workers"][0]["epoch"] > epoch)
        # A restore cancels a pending split.
        eventually(lambda: ctl.run(admin, "shard", "split", "0") and len(admin.routing()["shards"]) > 1)

    flags = [f"--checkpoint-prefixes={tmp_path.as_uri()}"]
    with es.local(1, 1, tls=True, durability="memory", server_args=flags) as admin, ThreadPoolExecutor(2) as pool:
        certs, stop = admin.dir / "certs", threading.Event()
        with es.connect(admin.endpoints, tls_ca=certs / "ca.crt", token_file=certs / "train.token") as trainer:
            expected, other = calm(trainer, tmp_path), pool.submit(train_other)
            try:
                train(trainer, tmp_path, "a", 6)
                epoch = admin.job("run", 1).describe()["workers"][0]["epoch"]
                splitting = pool.submit(split)
                train(trainer, tmp_path, "b", 6), splitting.result()
                assert train(trainer, tmp_path, "c") == ([4, 5, 6], expected)
            finally:
                stop.set()
            other.result()
            with pytest.raises(es.AccessDenied):
                trainer.restore((tmp_path / "checkpoints").as_uri(), "run-000001")
            assert test_health.ctl(admin, "cluster", "schedule", "--off", token="train").returncode


@pytest.mark.parametrize("options, match", [({"checkpoints": None}, "no checkpoint schedule"), ({}, "no complete")])
def test_a_run_without_a_checkpoint_says_so(team, tmp_path, options, match):
    train(team, tmp_path, "a", 2, **options)
    with pytest.raises(es.LocalStateLost, match=f"clock 2.*{match}"):
        train(team, tmp_path, "b", **options)
    assert train(team, tmp_path, "a", **options)[0] == [2, 3, 4, 5, 6]


@pytest.mark.parametrize("is_run", [False, True])
def test_tables_that_another_job_may_train_are_not_restored(team, tmp_path, is_run):
    def shared():
        name = "run" if is_run else "common"
        return {"model": est.convert(new_model(), team, RULE, name=name, if_exists="resume"), "rule": None}

    with open_run(team, "other", **shared()) if is_run else team.job("other", 1).worker(0):
        pass
    train(team, tmp_path, "a", 6, **shared())
    with pytest.raises(es.LocalStateLost, match="job 'other' may also train"):
        train(team, tmp_path, "b", **shared())
    assert clocks(team)["run"] == 6


def test_an_independent_worker_does_not_take_back_the_steps_of_a_live_one(team, tmp_path):
    options = {**APART, "staleness": None, "workers": 2}
    with es.connect(team.endpoints, namespace=team.namespace) as own, open_run(own, rank=1, **options):
        train(team, tmp_path, "a", 2, False, rank=0, **options)
        with pytest.raises(es.LocalStateLost, match=r"workers \[1\] are running"):
            train(team, tmp_path, "b", None, False, rank=0, **options)


def start_job(cluster, home, name="job", **options):
    worker = cluster.job(name, 1, **options).worker(0)
    est.resume(worker, Box(), directory=home / "host", mirror=False)
    worker.tick()
    return worker


def test_a_dead_job_is_marked_and_keeps_its_last_complete_checkpoint(binary, tmp_path):
    def listed(url, namespace="*"):
        found = ctl.run(cluster, "checkpoint", "list", "--from", url, namespace=namespace)["checkpoints"]
        return [(one["name"], one.get("incomplete", [])) for one in found]

    whole, manual, own = ((tmp_path / name).as_uri() for name in ("whole", "manual", "own"))
    with es.local(1, 1, durability="memory") as cluster:
        worker = start_job(cluster, tmp_path, lease=3)
        ctl.run(cluster, "cluster", "schedule", "--to", whole, "--every-minutes=0.02", "--keep-last=1")
        cluster.checkpoint(manual, "a"), cluster.checkpoint(manual, "b"), eventually(lambda: listed(whole))
        # A scheduled checkpoint may upload the state just before the crash.
        while True:
            worker.tick()
            clock, records = worker.clock, step_of(worker).handle.local_states()
            crash(worker)
            if not Record.parse(records.after_fencing().get(0)[1][2]).find(clock):
                break
            worker = start_job(cluster, tmp_path, lease=3)
        cluster.checkpoint(manual, "c"), cluster.checkpoint(manual, "d")
        ctl.run(cluster, "job", "schedule", "job", "--to", own, "--every-steps=1")
        assert f"clock {clock} (incomplete)" in test_health.ctl(cluster, "checkpoint", "list", "--from", manual).stdout
        assert "incomplete in new checkpoints" in test_health.ctl(cluster, "health").stdout
        ctl.run(cluster, "checkpoint", "prune", "--to", manual, "--keep-last=1", "--yes")
        assert listed(manual, "default") == [("b", []), ("d", ["job"])]

        first = eventually(lambda: [one for one in listed(whole) if one[1]])[0]
        eventually(lambda: first not in listed(whole))
        assert not listed(whole)[0][1] and not listed(own, "default")
        with cluster.job("job", 1, lease=3).worker(0) as worker:
            est.resume(worker, Box(), directory=tmp_path / "host")
        eventually(lambda: [one[1] for one in listed(whole)] == [[]] and listed(own, "default"))
        assert ctl.run(cluster, "cluster", "schedule", "--off")["checkpoints"] is None


def test_an_incomplete_checkpoint_says_so_and_serves_no_older_layers(binary, tmp_path, caplog):
    url = (tmp_path / "target").as_uri()

    def follow():
        words = ["checkpoint", "follow", "--from", url, "--from-namespace=default", "--once", "--output=json"]
        return json.loads(test_health.ctl(cluster, "--namespace=serving", *words).stdout)

    def train_until(last, dies=False):
        options = {"directory": tmp_path / "host", "lease": 3, "mirror": False, "resident": False}
        with contextlib.suppress(Crash), open_run(cluster, **options) as run:
            for _ in run.batches(range(9)):
                if dies and run.step == last:
                    crash(run.optimizer.worker)
                    raise Crash
                run.model(IDS).pow(2).mean().backward()
                run.optimizer.step(), run.optimizer.zero_grad()
                if run.step == last and not dies:
                    break

    with es.local(1, 1, durability="memory") as cluster, es.connect(cluster.endpoints, namespace="serving") as serving:
        train_until(2)
        assert "incomplete" not in {**cluster.checkpoint(url, "whole"), **follow()}
        (name,) = [job["name"] for job in cluster.jobs()]
        est.load(serving, name, new_model())
        train_until(4, dies=True)
        assert cluster.checkpoint(url, "dead")["incomplete"] == follow()["incomplete"] == [name]
        assert "is incomplete in checkpoint dead" in caplog.text
        assert list(es.follow(url, once=True))[-1].incomplete_jobs == (name,)
        with pytest.raises(es.LocalStateLost, match="incomplete in the checkpoint"):
            est.load(serving, name, new_model())
        for words in (
            ["create", "--to", url, "--name=again"],
            ["export", "dead", "--from", url, "--format=npz", "--out", str(tmp_path / "out")],
            ["diff", "whole", "dead", "--from", url],
            *([command, "dead", "--from", url] for command in ("show", "verify")),
            ["restore", "dead", "--from", url, "--namespace=fork", "--from-namespace=default", "--dry-run"],
        ):
            done = test_health.ctl(cluster, "checkpoint", *words, "--output=json")
            assert done.returncode == 0 and f'job "{name}" is incomplete' in done.stderr
            assert json.loads(done.stdout)["incomplete_b" if "diff" in words else "incomplete"] == [name]
        train_until(6)
        cluster.checkpoint(url, "recovered"), follow()
        est.load(serving, name, new_model())
        with es.connect(cluster.endpoints, namespace="fork") as fork:
            assert fork.restore(url, "dead", from_namespace="default")["incomplete"] == [name]


def test_every_view_shows_the_state_of_a_job(binary):
    with es.local(1, 1, durability="memory") as cluster, cluster.job("running", 1, lease=60).worker(0) as worker:
        cluster.job("finished", 1).worker(0).leave(), cluster.job("waiting", 2).worker(0).leave()
        for name, policy in (("dead", "wait"), ("aborted", "abort")):
            step_of(cluster.job(name, 1, on_dead_worker=policy, lease=1).worker(0)).abandon()
        for view in (
            lambda: ctl.run(cluster, "job", "list"),
            lambda: ctl.run(cluster, "top", "--once"),
            lambda: json.loads(test_health.page(cluster, 1, "api/cluster")),
        ):
            eventually(lambda view=view: sum(job["name"] == job["state"] for job in view()["jobs"] or ()) == 5)
            worker.tick()
        process = f"process {os.getpid()} on {socket.gethostname()}"
        shown, health = test_health.ctl(cluster, "job", "show", "dead").stdout, test_health.ctl(cluster, "health")
        assert "; dead" in shown and process in shown
        assert health.returncode == 0 and f'job "dead" is dead: see worker 0 ({process})' in health.stdout


if __name__ == "__main__":
    main(*sys.argv[1:])
