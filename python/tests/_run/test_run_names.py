"""Each kept object gets its own state back, also if the script has changed the order of its calls of `Run.keep`."""

import itertools
import random

import pytest
import torch
from test_run import IDS, backward, step, team, train  # noqa: F401
from torch import nn
from torch.optim.lr_scheduler import ExponentialLR

from evershard._run.start.names import AmbiguousNames, Label, match
from evershard._run.stored.position import Position

# ruff: noqa: F811


class Total:
    def __init__(self):
        self.value = 0

    def state_dict(self):
        return {"value": self.value}

    def load_state_dict(self, state):
        self.value = state["value"]


def loop(run, point, after_step):
    for _ in run.epochs(2):
        for ids in run.batches(IDS.split(8)):
            point(), backward(run, ids), step(run), after_step()


def in_variables(order):
    def script(run, point):
        ones, tens = Total(), Total()
        for kept in (ones, tens)[::order]:
            run.keep(kept)

        def add():
            ones.value += 1
            tens.value += 10

        loop(run, point, add)
        return ones.value, tens.value

    return script


def in_a_dict(order):
    def script(run, point):
        totals = {size: run.keep(Total()) for size in ("1", "10")[::order]}

        def add():
            for size, total in totals.items():
                total.value += int(size)

        loop(run, point, add)
        return totals["1"].value, totals["10"].value

    return script


def generators_and_iterators(order):
    def script(run, point):
        left, right, drawn = random.Random(1), random.Random(2), run.state.setdefault("drawn", [])
        [run.keep(one) for one in (left, right)[::order]]
        streams = {key: run.keep(itertools.count()) for key in ("slow", "fast")[::order]}
        slow, fast = streams["slow"], streams["fast"]
        loop(run, point, lambda: drawn.append([left.random(), right.random(), next(slow), next(fast), next(fast)]))
        return drawn

    return script


def modules_and_optimizers(order):
    def script(run, point):
        first, second = nn.Linear(1, 1), nn.Linear(1, 1)
        of_first, of_second = torch.optim.Adam(first.parameters(), 0.1), torch.optim.Adam(second.parameters(), 0.3)
        decays = [ExponentialLR(of_first, 0.9), ExponentialLR(of_second, 0.5)]
        [run.keep(one) for one in (first, second, of_first, of_second)[::order]]

        def update():
            (first(torch.ones(1)) * second(torch.ones(1))).sum().backward()
            for optimizer, decay in zip((of_first, of_second), decays):
                optimizer.step(), optimizer.zero_grad(), decay.step()
            first.bias.requires_grad_(False)

        loop(run, point, update)
        return [one.tolist() for one in (*first.parameters(), *second.parameters())]

    return script


@pytest.mark.parametrize("make", [in_variables, in_a_dict, generators_and_iterators, modules_and_optimizers])
def test_swapped_calls_get_their_own_states(team, tmp_path, make):
    expected = train(team, tmp_path, "calm", make(1))
    assert [train(team, tmp_path, "run", make(order), 2) for order in (1, -1)] == [None, None]
    assert train(team, tmp_path, "run", make(1)) == expected


def test_a_new_stage_pairs_by_name_too(team, tmp_path):
    assert train(team, tmp_path, "run", in_variables(1)) == (6, 60)
    assert train(team, tmp_path, "run", in_variables(-1), stage="more") == (12, 120)


def test_a_state_without_names_loads_by_position_and_then_gets_them(team, tmp_path, monkeypatch):
    save = Position.state_dict
    with monkeypatch.context() as patch:
        patch.setattr(Position, "state_dict", lambda at: {key: one for key, one in save(at).items() if key != "labels"})
        assert train(team, tmp_path, "run", in_variables(1), 2) is None
    assert train(team, tmp_path, "run", in_variables(1), 2) is None
    assert train(team, tmp_path, "run", in_variables(-1)) == (6, 60)


def test_a_generator_keeps_its_state_when_an_earlier_one_is_dropped(team, tmp_path):
    def drawing(keeps_both):
        def script(run, point):
            unused, used, drawn = random.Random(1), random.Random(2), run.state.setdefault("drawn", [])
            [run.keep(one) for one in (unused, used)[not keeps_both :]]
            loop(run, point, lambda: drawn.append(used.random()))
            return drawn

        return script

    assert [train(team, tmp_path, "run", drawing(keeps_both), 2) for keeps_both in (True, False)] == [None, None]
    assert train(team, tmp_path, "run", drawing(False)) == train(team, tmp_path, "calm", drawing(False))


def test_renaming_and_reordering_at_once_is_refused_before_any_load(team, tmp_path):
    def script(run, point):
        tens, hundreds = run.keep(Total()), run.keep(Total())
        loop(run, point, lambda: (tens, hundreds))

    assert train(team, tmp_path, "run", in_variables(1), 2) is None
    with pytest.raises(ValueError, match="which stored states belong to tens, hundreds"):
        train(team, tmp_path, "run", script)
    assert train(team, tmp_path, "run", in_variables(1)) == (6, 60)


def labels(*names):
    return {index: Label("Total", some.split()) for index, some in enumerate(names)}


@pytest.mark.parametrize(
    "stored, current, expected",
    [
        (labels("a", "b"), labels("x", "y"), [0, 1]),
        (labels("a", "b"), labels("a", "y"), [0, 1]),
        (labels("", ""), labels("", ""), [0, 1]),
        (labels("a", "a"), labels("a", "a"), [0, 1]),
        (labels("a", ""), labels("", "a"), [1, 0]),
        (labels("all[0]", "all[1] last"), labels("all[1]", "all[0] last"), [1, 0]),
        (labels("a all[0]", "b all[1]"), labels("b all[0]", "a all[1]"), [1, 0]),
    ],
)
def test_names_decide_and_then_the_order(stored, current, expected):
    assert match(stored, current) == dict(enumerate(expected))


def test_names_that_contradict_each_other_decide_nothing():
    with pytest.raises(AmbiguousNames):
        match(labels("a x", "b y"), labels("a y", "b x"))
