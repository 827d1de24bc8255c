"""Code that a restart repeats before a loop gets the `step` and `batch` that it got the first time."""

import functools
import itertools
import random

import pytest
from test_run import IDS, team, train  # noqa: F401
from test_run_values import BATCHES, bar, learn, with_weights

from evershard._run.stored import counters
from evershard._run.stored.position import Position
from evershard.errors import InexactRestart

# ruff: noqa: F811


def change_at_the_top_of_an_epoch(run, point):
    scale = 1.0
    for _ in run.epochs(3):
        if run.step >= 4:
            scale /= 2
        batches = bar(run.batches(BATCHES))
        for ids in batches:
            point(), learn(run, ids, scale)


def limit_of_a_phase(run, point):
    for ids in run.batches(BATCHES):
        point(), learn(run, ids)
    last = run.step + 4
    for ids in run.batches(BATCHES * 3, limit=last - run.step):
        point(), learn(run, ids, last)


def sizes_of_earlier_loops(run, point):
    odd = []
    for _ in run.epochs(1):
        for count in (2, 1, 4):
            for ids in run.batches(IDS.split(4)[:count]):
                point(), learn(run, ids)
            if (run.step, run.batch) not in ((2, 1), (3, 0), (7, 3)):
                odd.append(count)
    return odd


def count_beside_the_loop(run, point):
    for _ in run.epochs(2):
        for ids, number in zip(run.batches(BATCHES), itertools.count(run.step)):
            point(), learn(run, ids, number)


def steps_that_the_script_counts(run, point):
    """This range must begin at the stored step."""
    for _ in run.epochs(1):
        batches = iter(run.batches(BATCHES * 4))
        for number in range(run.step, 7):
            learn(run, next(batches), number), point()
        return run.step


@pytest.mark.parametrize(
    "script",
    [
        change_at_the_top_of_an_epoch,
        limit_of_a_phase,
        sizes_of_earlier_loops,
        count_beside_the_loop,
        steps_that_the_script_counts,
    ],
)
def test_a_script_that_reads_the_step_before_a_loop_restarts_exactly(team, tmp_path, script):
    script = with_weights(script)
    assert train(team, tmp_path, "run", script, 5) is None
    assert train(team, tmp_path, "run", script) == train(team, tmp_path, "calm", script)


def test_a_budget_for_each_start_counts_from_the_stored_step(team, tmp_path):
    def script(run, point):
        for _ in run.epochs(1):
            budget_end = run.step + 2
            for ids in run.batches(BATCHES * 3):
                if run.step == budget_end:
                    return run.step
                learn(run, ids)

    assert [train(team, tmp_path, "run", script, harmless=["budget_end"]) for _ in range(2)] == [2, 4]


def test_a_change_that_only_the_stored_step_causes_stops_the_restart(team, tmp_path):
    def script(run, point):
        scale = 1.0
        for _ in run.epochs(3):
            if run.step >= 4:
                scale /= 2
            for number, ids in enumerate(run.batches(BATCHES), run.step):
                point(), learn(run, ids, scale * number)

    script = with_weights(script)
    train(team, tmp_path, "early", script, 5), train(team, tmp_path, "late", script, 7)
    with pytest.raises(InexactRestart, match=r"has changed scale in repeated code that got a later run\.step"):
        train(team, tmp_path, "early", script)
    assert train(team, tmp_path, "late", script) == train(team, tmp_path, "calm", script)


def test_a_state_without_records_shows_its_position(team, tmp_path, monkeypatch):
    def script(run, point, seen):
        for _ in run.epochs(1):
            seen(run.step)
            for ids in run.batches(BATCHES * 2):
                point(), learn(run, ids)

    def state_dict(position, original=Position.state_dict):
        return {key: value for key, value in original(position).items() if not key.startswith("before_")}

    steps = []
    start = functools.partial(train, team, tmp_path, "run", functools.partial(script, seen=steps.append))
    with monkeypatch.context() as patch:
        patch.setattr(Position, "state_dict", state_dict)
        start(2, harmless=["steps"])
    start(2, harmless=["steps"]), start(harmless=["steps"])
    assert steps == [0, 2, 4]


def test_a_history_returns_its_records_and_equal_loops_take_no_space():
    dice, history, expected, steps = random.Random(0), counters.EMPTY, {}, 0
    for loop in range(300):
        steps += dice.choice([0, 1, 11])
        if (kind := dice.randrange(5)) > 1:
            expected[loop] = counters.Counters(steps, dice.choice([1, 11]))
        if kind:
            history = counters.extended(history, loop, expected.get(loop))
    assert counters.records_of(counters.extended(history, 7, counters.Counters(0, 0))) == expected
    history = counters.EMPTY
    for loop in range(1000):
        history = counters.extended(history, loop, counters.Counters(50 * loop, 100 * bool(loop)))
    assert history == (1000, 49950, " 1*0,0 999*50,100")
