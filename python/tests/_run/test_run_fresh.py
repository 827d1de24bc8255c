"""``fresh=True``: what it refuses, and how a discarded run comes back."""

import os
import sys
import threading
import types
import warnings

import forks
import pytest
import torch
import torch.distributed as dist
from teams import eventually
from test_run import IDS, RULE, Crash, team, weights  # noqa: F401
from test_run_script_changes import loop, new_model, open_run, stored, train
from test_torch_resume import crash
from torch import nn

import evershard as es
import evershard.torch as est
from evershard import ctl
from evershard._run.stored import opened

# ruff: noqa: F811

ADAM = {"local": torch.optim.Adam}


@pytest.fixture
def new_process(monkeypatch):
    """Calling it makes this process forget its runs."""
    return lambda: monkeypatch.setattr(opened, "_runs", {})


def discarded(cluster):
    return [(one["name"], one["step"]) for one in ctl.run(cluster, "run", "list")["discarded"]]


def test_a_killed_run_comes_back_with_its_layers(team, tmp_path, capsys):
    expected = weights(train(team, [IDS] * 6, name="calm", **ADAM).materialize())
    with pytest.raises(Crash), open_run(team, directory=tmp_path / "lost", lease=1, **ADAM) as run:
        for ids in run.batches([IDS] * 6):
            if run.step == 4:
                run.module[0].table.size()  # This commits.
                crash(run.optimizer.worker)
                raise Crash
            run.model(ids).pow(2).mean().backward()
            run.optimizer.step(), run.optimizer.zero_grad()
    other = weights(train(team, model=new_model(1), fresh=True).materialize())
    assert "has set aside its earlier run at step 4" in capsys.readouterr().err
    assert discarded(team) == [("run", 4)]
    assert team.bring_back("run") == {"run": "run", "step": 4, "set_aside_step": 2}
    assert torch.equal(weights(train(team, [IDS] * 6, **ADAM).materialize()), expected)
    team.bring_back("run")
    assert torch.equal(stored(team), other)
    ctl.run(team, "run", "remove", "run", "--discarded", "--yes")
    with pytest.raises(es.EvershardError, match="discarded run"):
        team.bring_back("run")


def test_only_a_run_that_has_trained_replaces_the_discarded_one(team):
    larger = new_model().append(nn.Identity())
    larger[2].extra = nn.Embedding(2, 2)
    train(team, model=larger)
    for _ in range(2):
        train(team, [], fresh=True)
    assert discarded(team) == [("run", 2)] and "run.2.extra" not in team.tables()
    assert team.bring_back("run")["set_aside_step"] is None and "run.2.extra" in team.tables()


@pytest.mark.parametrize("is_stepping", [False, True])
def test_a_live_run_is_refused_and_not_disturbed(team, is_stepping):
    def other():
        own = es.connect(team.endpoints, namespace=team.namespace)
        with own, open_run(own, lease=60 if is_stepping else 2) as run:
            for ids in run.batches([IDS] * 100_000):
                if run.step > 1 and stop.wait(0.01 if is_stepping else 60):
                    break
                run.model(ids).pow(2).mean().backward()
                run.optimizer.step(), run.optimizer.zero_grad()

    stop = threading.Event()
    (thread := threading.Thread(target=other)).start()
    try:
        eventually(lambda: team.jobs() and team.jobs()[0]["workers"][0]["clock"] > 1)
        with pytest.raises(es.Conflict, match="it is training"):
            open_run(team, fresh=True)
    finally:
        stop.set(), thread.join()
    assert team.jobs()[0]["workers"][0]["state"] == "done" and not discarded(team)


def test_a_notebook_replaces_the_run_that_it_still_holds(team, monkeypatch):
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
    first = open_run(team, lease=600, mirror=False)
    loop(first)
    expected = weights(first.materialize())
    assert train(team, [IDS], fresh=True).step == 1
    team.bring_back("run")
    assert torch.equal(stored(team), expected)


def test_a_pod_discards_an_unfinished_run_only_with_a_launch_id(team, monkeypatch, new_process):
    def start(crash_at=2, **options):
        new_process()
        return train(team, crash_at=crash_at, fresh=True, lease=1, **options)

    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
    start(None), start()
    with pytest.raises(es.Conflict, match=r"Kubernetes may have restarted.*launch_id=.*/jobset-uid"):
        start()
    assert discarded(team) == [("run", 2)]
    start(launch_id="job")
    assert discarded(team) == [("run", 1)]
    monkeypatch.setitem(sys.modules, "IPython", types.SimpleNamespace(get_ipython=object))
    assert start(None).step == 2


def test_a_scripts_own_earlier_run_is_no_restart(team, monkeypatch, new_process):
    expected = weights(train(team, name="calm", model=new_model(1)).materialize())
    monkeypatch.setenv("TORCHELASTIC_RESTART_COUNT", "1")
    train(team, fresh=True)
    assert torch.equal(weights(train(team, model=new_model(1), fresh=True).materialize()), expected)
    train(team, crash_at=2, fresh=True)
    with pytest.raises(es.Conflict, match="this process has left it unfinished"):
        train(team, fresh=True)
    new_process()
    with pytest.raises(es.Conflict, match="the stored one is a later one"):
        train(team, fresh=True)
    assert train(team).step == 2


def test_a_discarded_run_counts_in_the_quota_and_returns_if_the_new_one_is_refused(team):
    def large():
        return nn.Sequential(nn.Embedding(1024, 256), nn.Linear(256, 1))

    expected = train(team, model=large()).materialize()(IDS)
    ctl.run(team, "namespace", "set-quota", team.namespace, "--bytes=1800000")
    with pytest.raises(es.EvershardError, match="quota"):
        open_run(team, model=large(), fresh=True)
    assert torch.equal(est.load(team, "run", large())(IDS), expected)


def test_a_model_without_an_embedding_to_convert_is_refused(team):
    def native():
        return nn.Sequential(est.Embedding(None, 3, table=table), nn.Linear(3, 1))

    table = team.create_table("run.own", 3, RULE, es.Zeros())
    train(team, model=native())
    with pytest.raises(es.Conflict, match="no embedding to convert"):
        open_run(team, model=native(), fresh=True)


def main(endpoints, namespace, home):
    warnings.simplefilter("error", UserWarning)
    dist.init_process_group("gloo", f"file://{home}/store", rank=int(os.environ["RANK"]), world_size=2)
    cluster = es.connect(endpoints, namespace=namespace)

    def fold(seed, name="run", **options):
        return weights(train(cluster, [IDS] * 3, name=name, model=new_model(seed), lease=60, **options).materialize())

    expected = [fold(seed, f"calm{seed}") for seed in range(2)]
    for seed in (0, 1, 0, 1):
        assert torch.equal(fold(seed, fresh=True), expected[seed])
        dist.barrier()
    dist.get_rank() or cluster.bring_back("run")
    dist.barrier()
    assert torch.equal(fold(1), expected[0])


def test_ranks_discard_and_bring_back_together(team, tmp_path):
    environments = [{"GLOO_SOCKET_IFNAME": "lo", "RANK": rank, "WORLD_SIZE": "2"} for rank in "01"]
    arguments = [__file__, ",".join(team.endpoints), team.namespace, tmp_path]
    done = forks.run_together(arguments, environments, 120, needs_all=True)
    assert [one.returncode for one in done] == [0, 0], "\n".join(one.stderr for one in done)


if __name__ == "__main__":
    main(*sys.argv[1:])
