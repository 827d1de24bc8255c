"""A stage changes the number of an embedding's rows."""

import pytest
import torch
from daily_models import Crash, adagrad, resize, tables_of
from test_run import team  # noqa: F401
from torch import nn

import evershard as es
import evershard.torch as est
from evershard._run.start import row_counts

# ruff: noqa: F811
RULE = es.Adagrad(lr=0.1, initial_accumulator=0.1)
DYNAMIC = {"initializer": es.Normal(std=0.1), "eviction": es.Eviction(steps_to_live=100)}


def at_the_mean(stored, initial):
    resize(stored, initial)
    initial[len(stored) :, : stored.shape[1]] = stored.mean(0)
    return initial


def train(cluster, day, rows, dim=2, name="shop", device="cpu", steps=2, **options):
    torch.manual_seed(day)
    model = nn.ModuleDict({"item": nn.Embedding(rows, dim, padding_idx=1, device=device), "user": nn.Embedding(4, 1)})
    with est.Run(cluster, name, model, RULE, **{"local": adagrad, "stage": f"day-{day}", **options}) as run:
        for ids in run.batches([torch.arange(4)] * steps):
            (model["item"](ids) * model["user"](ids) - 1).square().sum().backward()
            run.optimizer.step()
            run.optimizer.zero_grad()
    return run.materialize()["item"].weight.detach()


@pytest.mark.parametrize(
    ("rows", "dim", "entry"), [(9, 2, at_the_mean), (9, 3, at_the_mean), (4, 2, resize), (4, 2, None), (9, 3, None)]
)
def test_a_table_migrates_as_a_local_embedding_does(team, rows, dim, entry):
    def days(name, **options):
        train(team, 1, 6, name=name, **options)
        return train(team, 2, rows, dim, name, migrate={"item": entry}, **options)

    torch.testing.assert_close(days("table"), days("local", convert={"exclude": ["item"]}))
    assert team.table("table.item").size() == rows


@pytest.mark.parametrize("convert", [{}, {"modules": {"item": DYNAMIC}}])
def test_a_generated_table_gets_only_the_rows_that_differ(team, capsys, convert):
    def first_new(stored, initial):
        assert stored.shape == (6, 2) and not stored[1].any()
        resize(stored, initial)[6] = stored.mean(0)
        return initial

    before = train(team, 1, 6, device="meta", convert=convert)
    after = train(team, 2, 9, device="meta", convert=convert, migrate={"item": first_new}, steps=0)
    assert torch.equal(after[:7], torch.cat([before, before.mean(0, keepdim=True)])) and after[7:].all()
    assert {*team.table("shop.item").export()[0].tolist()} - {1} == {0, 2, 3, 6}
    assert "Reshaped: item.weight from 6 to 9 rows" in capsys.readouterr().err
    fewer = train(team, 3, 4, device="meta", convert=convert, migrate={"item": resize}, steps=0)
    assert torch.equal(fewer, before[:4]) and team.table("shop.item").export()[0].max() == 3


def only_wider(stored, initial):
    initial[:, : stored.shape[1]] = stored
    return initial


@pytest.mark.parametrize(
    ("day", "rows", "migrate", "match"),
    [
        (2, 4, None, r"'item.weight' changes from 6 to 4 rows.*migrate=\{'item.weight': function\}"),
        (1, 4, None, "changes from 6 to 4 rows.*pass a new stage="),
        (1, 9, {"item": resize}, "changes from 6 to 9 rows.*pass a new stage="),
        (2, 9, {"": None}, "remove that entry to keep the trained rows"),
        (2, 9, {"": only_wider}, r"from \[6, 2\] to \[9, 2\]: make it fit both shapes"),
    ],
)
def test_a_refused_change_leaves_the_run(team, day, rows, migrate, match):
    before, tables = train(team, 1, 6), tables_of(team)
    with pytest.raises(es.Conflict, match=match):
        train(team, day, rows, migrate=migrate)
    assert torch.equal(train(team, 1, 6), before) and tables_of(team) == tables


def test_a_function_needs_memory_for_the_whole_table(team, monkeypatch):
    train(team, 1, 6)
    monkeypatch.setattr(row_counts, "free_memory", lambda: 100)
    with pytest.raises(es.Conflict, match="takes 192 bytes, and 100 are free"):
        train(team, 2, 9, migrate={"item": resize})


def test_more_rows_need_no_entry_and_no_copy(team, monkeypatch, capsys):
    def crash(*_):
        raise Crash

    before, tables = train(team, 1, 6), tables_of(team)
    with monkeypatch.context() as patch, pytest.raises(Crash):
        patch.setattr(es.Worker, "tick", crash)
        train(team, 2, 9)
    assert torch.equal(train(team, 1, 6), before)
    assert torch.equal(train(team, 2, 9, steps=0)[:6], before) and tables_of(team) == tables
    assert "Extended: item.weight from 6 to 9 rows" in capsys.readouterr().err
    with pytest.raises(es.Conflict, match="from 9 to 6 rows"):
        train(team, 3, 6)
