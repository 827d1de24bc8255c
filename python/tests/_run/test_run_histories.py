"""A run's history through promotions, discards and restores of all shards."""

import contextlib
import copy

import pytest
import torch
from daily_models import Day, loaded, open_run, step, train
from teams import eventually
from test_run_forks import team, temporary  # noqa: F401

import evershard as es
import evershard.torch as est
from evershard import ctl
from evershard._run.stored.membership import Membership

# ruff: noqa: F811

DAYS = [Day(number) for number in range(1, 5)]


def promote(cluster, day):
    cluster.fork("daily", "trial", replace=True)
    train(cluster, day, "trial")
    cluster.fork("trial", "daily", replace=True)


def test_a_rewind_reaches_a_day_before_two_promotions(team, tmp_path):
    url = tmp_path.as_uri()
    first = train(team, DAYS[0])
    team.checkpoint(url, "day-1")
    # The promoted run does not descend from this day.
    team.fork("daily", "trial")
    train(team, DAYS[1])
    team.checkpoint(url, "replaced")
    train(team, DAYS[1], "trial")
    team.fork("trial", "daily", replace=True)
    promote(team, DAYS[2])
    train(team, DAYS[3])

    history = ctl.run(team, "run", "show", "daily")["history"]
    assert [one["copy_of"] for one in history if one["kind"] == "promotion"] == ["trial", "trial"]
    assert [one["stage"] for one in history if one["kind"] == "start"][-1] == 3
    assert team.rewind("daily", before_step=10**6, url=url)["checkpoint"] == "day-1"
    assert loaded(team, DAYS[0]) in first


def test_a_schedule_and_its_retention_continue_through_a_promotion(team, tmp_path):
    def names():
        return {one["name"] for one in team.checkpoints(every.url)}

    every = es.CheckpointEvery(tmp_path.as_uri(), steps=1, keep_last=1)
    train(team, DAYS[0], checkpoints=every)
    eventually(names)
    promote(team, DAYS[1])
    eventually(
        lambda: any(one["runs"]["daily"]["step"] == 2 * len(DAYS[0].batches()) for one in team.checkpoints(every.url))
    )
    before = names()
    train(team, DAYS[2])
    eventually(lambda: not names() & before)


def test_a_late_load_does_not_replace_the_next_stage(team):
    with open_run(team, DAYS[0]) as run:
        for ids in run.batches(DAYS[0].batches()):
            step(run.model, [run.optimizer], ids)
    best = copy.deepcopy(run.module.state_dict())
    run.module.load_state_dict(best)
    expected = train(team, DAYS[1])
    with pytest.raises(es.Fenced, match="started again"):
        run.module.load_state_dict(best)
    assert loaded(team, DAYS[1]) in expected


def test_the_servers_refuse_a_late_load_that_has_passed_its_check(team, monkeypatch):
    with open_run(team, DAYS[0]) as run:
        for ids in run.batches(DAYS[0].batches()):
            step(run.model, [run.optimizer], ids)
    best = copy.deepcopy(run.module.state_dict())
    expected = train(team, DAYS[1])
    # As if the process had frozen right after the check.
    monkeypatch.setattr(Membership, "require_last_start", lambda self: None)
    with pytest.raises(es.Fenced):
        run.module.load_state_dict(best)
    assert loaded(team, DAYS[1]) in expected


@pytest.mark.parametrize("write", ["assign", "remove", "clear"])
def test_a_write_before_the_first_loop_does_not_replace_a_later_start(team, write):
    train(team, DAYS[0])
    with es.connect(team.endpoints, namespace=team.namespace) as frozen, open_run(frozen, DAYS[1]) as run:
        table = next(one.table for one in run.module.modules() if hasattr(one, "table"))
        table.assign([0], table.pull([0]))
        expected = train(team, DAYS[1])
        arguments = {"assign": ([0], [[7.0] * table.dim]), "remove": ([0],), "clear": ()}[write]
        with pytest.raises((es.Fenced, es.SessionExpired)):
            getattr(table, write)(*arguments)
    assert loaded(team, DAYS[1]) in expected


@pytest.mark.parametrize("resident", [False, True])
def test_a_direct_write_ends_with_the_worker_of_a_start_that_has_uploaded_rows(team, resident):
    model = torch.nn.Sequential(torch.nn.Embedding(4, 2))
    with contextlib.suppress(es.Fenced), est.Run(team, "users", model, es.SGD(), resident=resident) as run:
        for _ in run.batches([0]):
            with es.connect(team.endpoints, namespace=team.namespace) as successor:
                successor.job("users", 1).worker(0)
                with contextlib.suppress(es.Fenced, es.SessionExpired):
                    model[0].table.add([0], [[100.0, 100.0]])
                written = successor.table("users.0").pull([0])
            break
    assert written.max() < 50


@pytest.mark.parametrize("rows", [10, 12])
def test_a_restart_leaves_removed_rows_out(team, rows):
    def start(rows, stage):
        model = torch.nn.Sequential(torch.nn.Embedding(rows, 2))
        with est.Run(team, "users", model, es.SGD(lr=0.1), stage=stage) as run:
            for ids in run.batches([torch.tensor([0])]):
                run.model(ids).sum().backward()
                run.optimizer.step()

    start(10, "first")
    team.table("users.0").remove([3, 9])
    start(rows, "second")
    est.load(team, "users", torch.nn.Sequential(torch.nn.Embedding(rows, 2)))
    exists = team.table("users.0").pull(range(rows), return_exists=True)[1]
    assert [row for row in range(rows) if not exists[row]] == [3, 9]


def test_a_restore_of_all_shards_keeps_a_discarded_run_or_names_it(binary, tmp_path):
    url = tmp_path.as_uri()
    with es.local(1, 2, durability="memory") as cluster, es.connect(cluster.endpoints, namespace="*") as everything:
        expected = [train(cluster, day, "calm") for day in DAYS[:2]][1]
        train(cluster, DAYS[0])
        cluster.checkpoint(url, "before")
        train(cluster, DAYS[3], fresh=True)
        everything.checkpoint(url, "all")
        assert "deleted_runs" not in everything.restore(url, "all", shards=3)
        with es.connect(cluster.endpoints) as again:
            again.bring_back("daily")
            assert train(again, DAYS[1]) == expected

            assert "deleted_runs" not in again.restore(url, "before")
            assert len(ctl.run(again, "run", "list")["discarded"]) == 1
            assert again.restore(url, "before", shards=1)["deleted_runs"] == ["daily"]
            assert not ctl.run(again, "run", "list")["discarded"]
