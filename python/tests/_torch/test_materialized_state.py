"""The state of a materialized model with unbounded ids loads again."""

import contextlib

import pytest
import torch
from test_run import team  # noqa: F401
from torch_models import ADAGRAD, Net, batch

import evershard as es
import evershard.torch as est

# ruff: noqa: F811

OPTIONS = {"unbounded": True, "initializer": es.Normal(std=0.1)}


class Crash(Exception):
    pass


def day(number):
    """Each day has ids of its own from the whole range, and those of the day before."""
    return [(batch(seed) + 10 * number) * -0x61C8864680B583EB for seed in range(2 + number)]


def open_run(cluster, name="run", **options):
    return est.Run(cluster, name, Net(), ADAGRAD, local=torch.optim.Adam, convert=OPTIONS, **options)


def train(run, batches):
    for ids in run.batches(batches):
        run.model(ids).backward()
        run.optimizer.step()
        run.optimizer.zero_grad()
    return run.materialize()


def assert_same(model, expected):
    torch.testing.assert_close(model.state_dict(), expected.state_dict(), rtol=0, atol=0)


def test_a_run_returns_to_the_state_and_loses_the_later_rows(team):
    with open_run(team) as run:
        best = train(run, day(0))
        with torch.no_grad():
            score = run.module.eval()(day(1)[0])
        assert len(train(run, day(1)).item.ids) > len(best.item.ids)
        run.module.load_state_dict(best.state_dict())
    loaded = est.load(team, "run", Net())
    assert_same(est.materialize(loaded), best)
    assert torch.equal(loaded(day(1)[0]), score)


def test_a_failure_before_the_next_commit_undoes_the_load(team):
    with contextlib.suppress(Crash), open_run(team) as run:
        best = train(run, day(0))
        last = train(run, day(1))
        run.module.load_state_dict(best.state_dict())
        raise Crash
    with open_run(team) as run:
        train(run, day(0))
        assert_same(train(run, day(1)), last)


def test_the_state_starts_a_run_and_fills_a_converted_model(team):
    with open_run(team) as run:
        best = train(run, day(0))
    with open_run(team, "second", start_from=best.state_dict()) as run:
        assert_same(run.materialize(), best)
        assert len(train(run, day(1)).item.ids) > len(best.item.ids)
    model = est.convert(Net(), team, ADAGRAD, name="third", **OPTIONS)
    model.load_state_dict(best.state_dict())
    assert_same(est.materialize(model), best)


@pytest.mark.parametrize("assign", [False, True])
def test_a_materialized_copy_takes_the_state_of_another_day(team, assign):
    with open_run(team) as run:
        served = run.materialize()
        days = [train(run, day(0)), train(run, day(1))]
    for expected in reversed(days):
        served.load_state_dict(expected.state_dict(), assign=assign)
        assert_same(served, expected)
        assert torch.equal(served(day(1)[0]), expected(day(1)[0]))
    assert assign or served.item.rows is served.history.rows


@pytest.mark.parametrize(
    "key, change, match",
    [
        ("user.ids", torch.Tensor.double, "do not cast"),
        ("user.ids", lambda ids: ids.flip(0), "ascending order"),
        ("user.rows", lambda rows: rows[:-2], "size mismatch for user.rows"),
        ("user.rows", lambda rows: rows[:, :2], "size mismatch for user.rows"),
    ],
)
def test_a_changed_state_is_refused(team, key, change, match):
    with open_run(team) as run:
        state = train(run, day(0)).state_dict()
        state[key] = change(state[key])
        last = train(run, day(1))
        for model in (run.module, last):
            with pytest.raises(RuntimeError, match=match):
                model.load_state_dict(state)
        assert_same(run.materialize(), last)
    with pytest.raises(ValueError, match=match):
        open_run(team, "second", start_from=state)


@pytest.mark.parametrize("convert", [{}, {**OPTIONS, "exclude": ["user"]}])
def test_a_bounded_embedding_cannot_start_from_the_state(team, convert):
    with open_run(team) as run:
        state = train(run, day(0)).state_dict()
    before = team.tables()
    with pytest.raises(ValueError, match="start_from"):
        est.Run(team, "second", Net(), ADAGRAD, local=torch.optim.Adam, convert=convert, start_from=state)
    assert team.tables() == before


def test_an_independent_worker_cannot_replace_the_rows_of_the_others(team):
    model = torch.nn.Embedding(1, 2)
    options = {"rank": 0, "workers": 2, "staleness": 5, "convert": OPTIONS}
    refused = pytest.raises(RuntimeError, match="other independent workers")
    with refused, est.Run(team, "run", model, ADAGRAD, **options) as run:
        for _ in run.batches([0]):
            model.load_state_dict(est.materialize(model).state_dict())
