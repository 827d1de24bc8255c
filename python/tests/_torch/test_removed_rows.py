"""Outside a run, a conversion uploads the rows that a table never had, and none that were removed from it."""

import pytest
import torch
from test_run import team  # noqa: F401
from torch import nn

import evershard as es
import evershard.torch as est
from evershard import _many_tables, initialize_once
from evershard._torch.tables import upload, uploaded

# ruff: noqa: F811

RULE = es.SGD(lr=1.0)


def converted(cluster, rows=6, rule=RULE):
    plain = nn.Embedding.from_pretrained(torch.ones(rows, 2), freeze=False)
    return est.convert(plain, cluster, rule, name="items", if_exists="resume")


def pretrained(cluster, rows=6):
    options = {"table": "items", "cluster": cluster, "optimizer": RULE, "if_exists": "resume"}
    return est.Embedding.from_pretrained(torch.ones(rows, 2), freeze=False, **options)


def ids_in(cluster):
    return sorted(cluster.table("items").export()[0].tolist())


@pytest.mark.parametrize("start", [converted, pretrained])
def test_removed_rows_stay_removed_and_new_ones_are_added(team, start):
    start(team).table.remove([1, 5])
    start(team)
    assert ids_in(team) == [0, 2, 3, 4]
    assert converted(team, rule=None)(torch.tensor([4])).tolist() == [[1, 1]]
    start(team, 8).table.remove([7])
    for rows in (4, 8):
        start(team, rows)
    assert ids_in(team) == [0, 2, 3, 4, 6]


def test_a_table_without_a_record_gets_one(team):
    """Release 0.10.0 wrote none."""
    converted(team).table.remove([1])
    team.drop_table(uploaded.STARTS)
    converted(team).table.remove([5])
    converted(team)
    assert ids_in(team) == [0, 2, 3, 4]


@pytest.mark.parametrize("is_dropped", [False, True])
def test_an_emptied_table_is_filled_again_through_an_interruption(team, monkeypatch, is_dropped):
    def fail_after(items):
        assign(items)
        raise InterruptedError

    assign = _many_tables.assign
    table = converted(team).table
    team.drop_table("items") if is_dropped else table.clear()
    with monkeypatch.context() as patch, pytest.raises(InterruptedError):
        patch.setattr(initialize_once, "LEASE_SECONDS", 1.0)
        patch.setattr(upload, "CHUNK_VALUES", 4)
        patch.setattr(_many_tables, "assign", fail_after)
        converted(team)
    assert ids_in(team) == [0, 1]
    converted(team)
    assert ids_in(team) == list(range(6))
