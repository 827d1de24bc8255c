"""A fork trains on to the bits of its source, and stays apart from it. So does a run with ``start_from=``."""

import contextlib
import warnings

import numpy as np
import pytest
import torch
from daily_models import ROWS, RULE, Crash, Day, Model, adagrad, digest, loaded, open_run, resize, step, train
from teams import eventually
from torch import nn

import evershard as es
import evershard.torch as est
from evershard._run.stored.journal import Journal

RULES = {"admission": es.Admission(2), "eviction": es.Eviction(steps_to_live=4)}
FIRST = Day(1, convert={"unbounded": True, "initializer": es.Normal(std=0.1), **RULES})
SECOND = FIRST.next(tables={"user": 5, "item": 2}, migrate={"": resize})


@pytest.fixture(scope="module")
def temporary(binary):
    """A fork needs no checkpoint target there."""
    with es.local(1, 2, durability="memory") as cluster:
        yield cluster


@pytest.fixture
def team(temporary, name):
    with es.connect(temporary.endpoints, namespace=name) as cluster, warnings.catch_warnings():
        warnings.simplefilter("error", UserWarning)
        yield cluster


@pytest.mark.parametrize("first", [FIRST, Day(1, is_meta=True), Day(1, convert={"table_dtype": "bf16"})])
def test_a_fork_of_a_fork_trains_to_the_bits_of_the_source(team, first):
    days = [first, first.next(tables=SECOND.tables, migrate=SECOND.migrate)]
    with pytest.raises(Crash):
        train(team, first, crash_at=1)
    team.fork("daily", "trial")
    team.fork("trial", "second.trial", namespace=f"{team.namespace}-other")
    expected = [train(team, day) for day in days]
    assert [train(team, day, "trial") for day in days] == expected
    with es.connect(team.endpoints, namespace=f"{team.namespace}-other") as other:
        assert [train(other, day, "second.trial") for day in days] == expected
        assert loaded(other, days[1], "second.trial") in expected[1]


def test_a_fork_of_a_training_run_continues_its_schedule_and_its_own_tables(team):
    def script(name, fork_at=None):
        model = Model(Day(1, {"user": 4, "item": 2}, is_meta=True))
        est.convert(model.tables.item, team, es.Adagrad(lr=0.3), name=f"{name}.item", if_exists="resume")
        model.tables.user = est.Embedding(None, 4, table=f"{name}.user", cluster=team, optimizer=RULE)
        with est.Run(team, name, model, local=adagrad) as run:
            scheduler = torch.optim.lr_scheduler.ExponentialLR(run.optimizer, 0.5)
            for ids in run.batches(FIRST.batches() * 2):
                if run.step == fork_at:
                    team.fork(name, "trial")
                step(run.model, [run.optimizer], ids)
                scheduler.step()
            return digest(model)

    assert script("daily", fork_at=3) == script("trial")


def test_a_promotion_over_the_original_name_can_be_undone(team, tmp_path):
    """Both runs reach the same clock, and this host keeps a copy of the state of each."""
    options = {"directory": tmp_path, "fresh": True}
    other = FIRST.next(rule=es.Adagrad(lr=0.5))
    expected = {}
    for key, day in (("daily", FIRST.next()), ("trial", other)):
        with es.connect(team.endpoints, namespace=f"{team.namespace}-{key}") as calm:
            expected[key] = [train(calm, one) for one in (FIRST, day)][1]
    train(team, FIRST, launch_id="production", **options)
    team.checkpoint((tmp_path / "saved").as_uri(), "day-1")
    team.fork("daily", "trial", checkpoint="day-1", url=(tmp_path / "saved").as_uri())
    for name, day in (("daily", FIRST.next()), ("trial", other)):
        with pytest.raises(Crash):
            train(team, day, name, crash_at=5, directory=tmp_path, lease=2)
    eventually(lambda: all(job["workers"][0]["state"] == "dead" for job in team.jobs()))
    with pytest.raises(es.EvershardError, match="replace"):
        team.fork("trial", "daily")
    team.fork("trial", "daily", replace=True)
    assert train(team, other, launch_id="production", **options) == expected["trial"]
    team.bring_back("daily")
    assert train(team, FIRST.next(), directory=tmp_path) == expected["daily"]


def test_a_fork_undoes_a_pending_load_in_its_own_tables(team, monkeypatch):
    day = Day(1)
    expected = train(team, day)
    with monkeypatch.context() as patch, pytest.raises(Crash), open_run(team, day) as run:
        list(run.batches(day.batches()))
        run.model.load_state_dict(Model(day).state_dict())
        patch.setattr(Journal, "undo", lambda self: None)
        raise Crash
    team.fork("daily", "trial")
    later = train(team, day.next())
    assert train(team, day, "trial") == expected and loaded(team, day) in later


def test_a_fork_resets_the_optimizer_state_that_its_source_was_about_to(team):
    def script(name, crashes=False):
        with contextlib.suppress(Crash), open_run(team, Day(1), name) as run:
            for epoch in run.epochs(2):
                if epoch and crashes:
                    raise Crash
                for ids in run.batches(FIRST.batches()):
                    step(run.model, [run.optimizer], ids)
                run.rebuild_optimizer()
            return digest(run.module)

    script("daily", crashes=True)
    team.fork("daily", "trial")
    assert script("trial") == script("daily")


@pytest.mark.parametrize("device, seed, size", [("meta", 0, 5), ("meta", 1, ROWS), ("cpu", 0, ROWS)])
def test_start_from_writes_the_other_rows_only_if_it_cannot_generate_them(team, device, seed, size):
    def start(name, device, batches, **options):
        model = nn.Sequential(nn.Embedding(ROWS, 2, padding_idx=0, device=device), nn.Linear(2, 1))
        with est.Run(team, name, model, RULE, local=adagrad, **options) as run:
            for ids in run.batches(batches):
                step(run.model, [run.optimizer], ids)
        return team.table(f"{name}.0").pull(range(ROWS))

    start("source", "meta", [torch.arange(9)])
    start("copy", device, [], start_from="source", convert={"seed": seed})
    team.table("source.0").remove(range(5, 9))
    expected = start("source", "meta", [torch.arange(5)], stage="more")
    assert np.array_equal(start("copy", device, [], start_from="source", convert={"seed": seed}), expected)
    assert team.table("copy.0").size() == size
    trained = start("copy", device, [torch.arange(5)], start_from="source", convert={"seed": seed})
    assert np.array_equal(start("copy", device, [torch.arange(5)], convert={"seed": seed}), trained)


def usage(table):
    pieces = (zip(ids.tolist(), rows.tolist(), used.frequency.tolist()) for ids, rows, used in table.scan(usage=True))
    return sorted(row for piece in pieces for row in piece)


def test_start_from_copies_frequencies(team):
    day = Day(1, convert={**FIRST.convert, "eviction": es.Eviction(max_rows=1000)})
    train(team, day)
    with open_run(team, day, "copy", start_from="daily"):
        pass
    source, copy = (usage(team.table(f"{name}.tables.user")) for name in ("daily", "copy"))
    assert source == copy and len({frequency for _, _, frequency in source}) > 1
