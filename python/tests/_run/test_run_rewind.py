"""`Cluster.rewind` takes one run back, and schedules keep the checkpoints that it needs."""

import subprocess
import sys
import time
import warnings
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import forks
import pytest
import torch
from teams import eventually
from test_run import APART, IDS, RULE, backward, new_model, step, team, weights  # noqa: F401
from torch.utils.data import DataLoader

import evershard as es
import evershard.torch as est
from evershard import ctl
from evershard._sandbox import sandbox

# ruff: noqa: F811


@pytest.fixture
def url(tmp_path):
    return (tmp_path / "checkpoints").as_uri()


def train(cluster, name="ml", url=None, saves=(), rate=1, before_step=lambda run: None, **options):
    """Three epochs of four steps, with checkpoints at the steps `saves`. Returns its steps, and the weights."""
    options = {"local": torch.optim.Adam, "checkpoints": url and es.CheckpointEvery(url, steps=1000), **options}
    with est.Run(cluster, name, new_model(), RULE, lease=60, harmless=["steps"], **options) as run:
        steps, scheduler = [], torch.optim.lr_scheduler.ExponentialLR(run.optimizer, 0.9)
        for _ in run.epochs(3):
            for ids in run.batches(DataLoader(IDS, 6, shuffle=True)):
                if run.step in saves and not run.rank:
                    cluster.checkpoint(url, f"step-{run.step}")
                before_step(run), steps.append(run.step)
                (rate * run.model(ids).pow(2).mean()).backward(), step(run), scheduler.step()
        return steps, weights(run.materialize()).tolist()


def stored(cluster, name="ml"):
    return weights(est.materialize(est.load(cluster, name, new_model()))).tolist()


def test_a_rewind_repeats_exactly_and_spares_a_live_neighbour(team, url):
    def rewind(run):
        if run.step == 6:
            done.append(team.rewind("ml", before_step=9))

    done, (_, expected) = [], train(team, url=url, saves=(2, 5, 9))
    plan = team.rewind("ml", before_step=9, dry_run=True)
    assert (plan["checkpoint"], plan["from"]["step"], plan["discarded_steps"]) == ("step-5", 12, 7)
    assert plan["to"] == {"step": 5, "epoch": 1, "batch": 1, "clock": 6}
    with pytest.raises(es.EvershardError, match="step-2"):
        team.rewind("ml", before_step=2)
    assert stored(team) == expected
    assert train(team, "neighbour", before_step=rewind) == (list(range(12)), expected)
    assert done == [{**plan, "dry_run": False}]
    with es.connect(team.endpoints, namespace=team.namespace) as restarted:
        assert train(restarted) == (list(range(5, 12)), expected)


def test_later_rewinds_ignore_abandoned_checkpoints(team, url):
    _, expected = train(team, url=url, saves=(2, 5, 9), checkpoints=None)
    assert [team.rewind("ml", before_step=at, url=url)["to"]["step"] for at in (9, 5)] == [5, 2]
    _, other = train(team, url=url, saves=[4], rate=2, checkpoints=None)
    assert {one["name"] for one in team.checkpoints(url) if one.get("abandoned")} == {"step-5", "step-9"}
    assert team.rewind("ml", before_step=11, url=url)["checkpoint"] == "step-4"
    assert train(team, rate=2) == (list(range(4, 12)), other) and other != expected


@pytest.mark.parametrize("options", [{"overlap": False}, {"overlap": True}, APART], ids=["plain", "overlap", "apart"])
def test_a_worker_learns_of_a_rewind_at_any_point_of_its_step(team, url, options):
    def rewind(*_):
        if not done:
            done.append(team.rewind("ml", before_step=3))

    def arm(point, run):
        if run.step == 5:
            point(run)

    _, expected = train(team, url=url, saves=[2], **options)
    team.rewind("ml", before_step=3)
    for point in (
        rewind,
        lambda run: run.module.register_forward_hook(rewind),
        lambda run: run.module[1].register_full_backward_hook(rewind),
    ):
        done = []
        with es.connect(team.endpoints, namespace=team.namespace) as own, pytest.raises(es.Fenced, match="to step 2"):
            train(own, before_step=partial(arm, point), **options)
    assert train(team, **options) == (list(range(2, 12)), expected)


def test_a_serving_copy_follows(team, url):
    def served():
        ctl.run(copy, "checkpoint", "follow", "--from", url, "--from-namespace", team.namespace, "--once")
        return stored(copy)

    _, spiked = train(team, url=url, saves=[2], checkpoints=es.CheckpointEvery(url, steps=15))
    with es.connect(team.endpoints, namespace=f"{team.namespace}-copy") as copy:
        eventually(lambda: served() == spiked)
        team.rewind("ml", before_step=3)
        eventually(lambda: served() == stored(team) != spiked)


def test_bad_arguments_are_named(team, url):
    for value in (0, 1.5, "3", True):
        with pytest.raises(es.InvalidArgument, match="before_step"):
            team.rewind("ml", before_step=value)
    with pytest.raises(es.EvershardError, match="missing"):
        team.rewind("missing", before_step=1)
    for key, value in [("keep_hourly", -1), ("keep_daily", True), ("prune_archive", "no"), ("prune_archive", True)]:
        with pytest.raises(es.InvalidArgument, match=key):
            es.CheckpointEvery(url, steps=1, **{key: value})


def test_a_script_under_test_rewinds_only_its_sandbox(team, url, tmp_path):
    _, expected = train(team, url=url, saves=[2])
    code = f"import evershard as es; cluster = es.connect({team.endpoints}, namespace={team.namespace!r}); "
    code += f"cluster.checkpoint({url!r}, 'own'); "
    code += f"print(cluster.rewind('ml', before_step=99, url={url!r})['checkpoint'])"
    with es.local(1, 1, durability="memory", namespace=team.namespace) as other:
        train(other)
        environment = sandbox.create(tmp_path, other.endpoints)
        assert subprocess.check_output([sys.executable, "-c", code], env=environment, timeout=120) == b"own\n"
    assert stored(team) == expected and len(team.checkpoints(url)) == 1


def test_an_independent_worker_makes_checkpoints_between_its_steps(team, url):
    _, expected = train(team, url=url, saves=[5], **APART)
    team.rewind("ml", before_step=6)
    assert train(team, **APART) == (list(range(5, 12)), expected)
    with est.Run(team, "open", new_model(), RULE, **APART) as run:
        for ids in run.batches([IDS]):
            backward(run, ids), step(run)
            with pytest.raises(es.Unavailable, match="inside a step"):
                team.checkpoint(url, "torn")


def test_a_schedule_gets_all_of_its_rules(team, url):
    rules = {"keep_last": 1, "keep_hourly": 2, "keep_daily": 3, "prune_archive": True}
    team.job("ml", 1, checkpoints=es.CheckpointEvery(url, steps=5, **rules)).worker(0).leave()
    assert rules.items() <= ctl.run(team, "job", "show", "ml")["checkpoints"].items()


@pytest.mark.parametrize(("kind", "options"), [("stream", {}), ("leased", {}), ("leased", APART)])
def test_a_run_that_drops_its_batches_keeps_its_good_checkpoints(team, url, tmp_path, kind, options):
    (tmp_path / "events").mkdir(), (tmp_path / "events/0").write_text("1\n" * 9000)
    data = es.Stream(es.Files(tmp_path / "events", int), 1) if kind == "stream" else es.Partitions([range(9000)], 1)
    options = {"local": torch.optim.Adam, "checkpoints": es.CheckpointEvery(url, steps=1, keep_last=2), **options}
    seen, deadline = set(), time.monotonic() + 120
    warnings.filterwarnings("ignore", ".* without a step")
    with est.Run(team, "ml", new_model(), RULE, **options) as run:
        for _ in run.batches(data):
            if run.step:
                seen |= {one["name"] for one in team.checkpoints(url) if one["runs"]["ml"]["step"] == run.step}
            if run.step == 2 and len(seen) >= 3:
                break
            if run.step == 0 or (run.step == 1 and seen):
                backward(run, IDS), step(run), seen.clear()
            assert time.monotonic() < deadline
            time.sleep(0.1)
    assert team.rewind("ml", before_step=2)["to"]["step"] == 1


def main(endpoints, namespace, home):
    """The first start trains until it is fenced."""
    cluster, home = es.connect(endpoints, namespace=namespace), Path(home)
    is_restart = est.from_environment().restart_count > 0

    def until(name, last):
        every = es.CheckpointEvery((home / name).as_uri(), seconds=3600)
        with est.Run(cluster, name, new_model(), RULE, local=torch.optim.Adam, checkpoints=every) as run:
            for at in run.batches(range(100_000), limit=last):
                if (at, run.rank, is_restart) == (3, 0, False):
                    cluster.checkpoint(every.url, "good")
                if at == 8:
                    (home / "spiked").touch()
                backward(run, (IDS[:6] + at + run.rank) % len(IDS)), step(run)
                time.sleep(0.02)
            return run.step, weights(run.materialize()).tolist()

    assert until("ml", 6 if is_restart else None) == until("calm", 6)


def test_live_ranks_are_told_why_they_restart(team, tmp_path):
    launcher = ["-m", "torch.distributed.run", "--nproc-per-node=2", "--max-restarts=1"]
    launcher += ["--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0", "--local-addr=127.0.0.1"]
    launcher += ["--run-path", "--redirects=1", "--tee=1", f"--log-dir={tmp_path / 'logs'}"]
    command = [*launcher, __file__, ",".join(team.endpoints), team.namespace, tmp_path]
    with ThreadPoolExecutor(1) as pool:
        ranks = pool.submit(forks.run_together, command, [{"GLOO_SOCKET_IFNAME": "lo"}], forks=True)
        while not (ranks.done() or (tmp_path / "spiked").exists()):
            time.sleep(0.1)
        assert not ranks.done(), ranks.result()[0].stderr
        assert team.rewind("ml", before_step=4)["fenced_workers"]
        (done,) = ranks.result()
    assert done.returncode == 0 and "restored from a checkpoint" in done.stderr, done.stderr
    assert "continues at step 3" in done.stderr


if __name__ == "__main__":
    main(*sys.argv[1:])
